"""The sans-IO state machine that keeps a query's result (a view) up to date.

It plans each blocking query and evaluates each response by these rules:

- An index below 1 is treated as 1.
- An index below the previous index means that the cluster state was reset, for example
  by a snapshot restore. The response is dropped, and the query restarts from index 0.
- A response is a change if its payload has changed. An equal index proves nothing,
  because a rebuilt cluster can have other data at the same index.
- A result that has become empty is confirmed with a ``consistent`` read, because a
  newly elected server can return empty results.
- If a stale response is too old, the query is repeated on the leader. A response that
  is recent enough is accepted even if its server has no leader.
- A result is complete, partly hidden or unknown (``Trust``). A list that ACLs have
  hidden entirely is *denied* if a probe (``trust.py``) is, and otherwise empty.
- Requests are limited to ``rate`` per second.
- After an error, the loop backs off exponentially with jitter, resets the index and
  keeps the data.

Sources: the Consul documentation on blocking queries, and the observed behaviour of
consul-template.
"""

from __future__ import annotations

import enum
import hashlib
import math
import random
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from pyconsul_support.timeouts import IdleTimeout, extended

from ..advice import ANONYMOUS, is_single_key, omission
from ..backoff import backoff_delay
from ..errors import HiddenError
from ..http.responses import Freshness, Response, error_of, freshness_of
from ..queries import NEWER_LISTS, Kind, Query, decode
from .trust import (
    OWN_TOKEN,
    is_empty,
    is_never_empty,
    own_token,
    probe_passes,
    probes_for,
    shows_token,
    unnamed_probes,
)
from .trust import Trust as Trust
from .trust import trust_of as trust_of

if TYPE_CHECKING:
    from .trust import Request

_MARGIN = IdleTimeout(10.0)


class Rules(msgspec.Struct, frozen=True, kw_only=True):
    """Timing and consistency settings for the requests that update live queries.

    All times are in seconds.
    """

    wait: float = 60.0
    """Maximum duration of a blocking query. It also bounds the time to detect a dead
    server.
    """
    margin: float = _MARGIN
    """Extra time in a request's timeout, beyond ``wait`` and the agent's jitter
    (``wait``/16). By default, the timeout restarts while a response is arriving.
    """
    stale: bool = True
    """Whether any server can respond, within the ``max_stale`` limit."""
    max_stale: float = 2.0
    """Maximum staleness of a response before it is read again from the leader.

    The limit also applies while there is no leader. Infinity accepts any response.
    """
    rate: float = 10.0
    """Sustained limit on each live query's requests per second."""
    burst: int = 5
    """Number of requests that a live query can send before ``rate`` applies."""
    backoff_base: float = 0.25
    backoff_cap: float = 60.0
    refused_delay: float = 10.0
    """Delay after an error that a retry is unlikely to fix, such as a 403."""
    poll_interval: float = 10.0
    """The polling interval of an endpoint without an index, and the longest for any."""
    overflow_interval: float = 0.75
    """The polling interval of a view for which no connection is free."""
    guarded_interval: float = 300.0
    """An unused setting that is accepted for backward compatibility."""
    confirm_empty: bool = True
    keep_hidden: bool = False
    """Whether a prefix keeps the last value of a key that ACLs have begun to hide."""
    on_denied: Literal["error", "keep", "accept"] = "error"
    """Whether a list that the token cannot read is an ``error``, an error only if there
    are earlier items to ``keep``, or an empty result to ``accept``.
    """
    on_denied_without_token: Literal["error", "keep", "accept"] | None = None
    """If set, it replaces ``on_denied`` for a list that has always been empty and is
    read without a token. The agent does not report filtering for such a read.
    """


class Mode(enum.Enum):
    """The consistency mode of a read."""

    DEFAULT = ""
    STALE = "stale"
    CONSISTENT = "consistent"


class Ask(msgspec.Struct, frozen=True):
    """The parameters of the next request that updates a live query's result.

    If ``index`` is 0, the request does not block.
    """

    index: int
    delay: float
    """Seconds to wait before sending the request."""
    timeout: float
    """Seconds after which the connection is considered dead."""
    wait: float
    mode: Mode
    hash: str = ""
    """Content hash to block on instead of the index, if set."""
    probe: Query | None = None
    """A read to send instead of the query, to check the token's permissions."""

    def target(self, query: Query) -> str:
        """Return the URL path and query string of this request for ``query``."""
        return (self.probe or query).target(self.params())

    def params(self) -> list[tuple[str, str]]:
        """Return the URL query parameters for this request."""
        params = [(self.mode.value, "")] if self.mode is not Mode.DEFAULT else []
        if self.index > 0:
            seen = ("hash", self.hash) if self.hash else ("index", str(self.index))
            params += [seen, ("wait", f"{self.wait:g}s")]
        return params


class Verdict(enum.Enum):
    """Whether an HTTP response changed the result of a watched query.

    ``CHANGED`` means that the response has new data, and ``SAME`` means that it does
    not. ``DISTRUSTED`` means that the response was discarded because it might be
    outdated.
    """

    CHANGED = enum.auto()
    SAME = enum.auto()
    DISTRUSTED = enum.auto()
    """The response was discarded, and the next request goes to the leader."""


class ViewCore:
    """Sans-IO state machine for the blocking-query loop of one live query (``View``).

    Call ``ask`` to plan a request, then ``received`` or ``failed`` with its outcome.
    ``now`` is always monotonic time in seconds.
    """

    __slots__ = (
        "_digest",
        "_failures",
        "_hash",
        "_last_item",
        "_mode",
        "_must_retry",
        "_not_before",
        "_pending",
        "_probes",
        "_random",
        "_readable",
        "_refilled_at",
        "_tokens",
        "blocking",
        "data",
        "has_default_token",
        "index",
        "inherited",
        "is_anonymous",
        "is_denied",
        "keeps_hidden_keys",
        "monotonic",
        "ready",
        "rules",
        "trust",
    )

    def __init__(
        self,
        rules: Rules,
        rng: random.Random,
        *,
        blocking: bool = True,
        monotonic: bool = True,
    ) -> None:
        self.rules = rules
        self.blocking = blocking
        self.monotonic = monotonic
        self.index = 0
        """The index to block on, or 0 if there is none."""
        self.data: Any = None
        self.inherited: Any = None
        """The data from before a reload, whose hidden keys the first result keeps."""
        self.ready = False
        """Whether a response has been accepted yet."""
        self.trust: Trust = Trust.UNKNOWN
        """How far ``data`` can be trusted now; it is unknown after any failure."""
        self._last_item: Any = None
        self.is_denied = False
        """Whether ``data`` is an empty list that the token cannot read."""
        self.keeps_hidden_keys = False
        """Whether ``data`` has keys that the last response lacked because of ACLs."""
        self.has_default_token: bool | None = None
        """Whether the agent's default token read the last empty list, if known."""
        self.is_anonymous = False
        """Whether ``on_denied_without_token`` applied to the last empty list."""
        self._probes: list[Request] = []
        self._readable: dict[Request, bool] = {}
        """The results of the probes for the response that is being evaluated."""
        self._random = rng
        self._digest = b""
        self._hash = ""
        self._failures = 0
        self._tokens = float(rules.burst)
        self._refilled_at = 0.0
        self._not_before = 0.0
        self._pending: Ask | None = None
        self._mode_reset()

    @property
    def is_settled(self) -> bool:
        """Whether the last response was accepted, so that no retry is due."""
        return self.ready and not (self._must_retry or self._failures)

    def ask(
        self,
        now: float,
        *,
        may_block: bool = True,
        is_due: bool = False,
        max_wait: float = math.inf,
    ) -> Ask:
        """Return the delay, timeout and parameters of the live query's next request.

        The request is a blocking query only if ``may_block`` is set, and then lasts at
        most ``max_wait`` seconds. ``is_due`` means that the caller has already waited
        for the next poll.
        """
        may_block = may_block and self.blocking
        index = self.index if may_block else 0
        backoff = max(self._not_before - now, 0.0)
        if not (may_block or is_due) and self.is_settled:
            backoff = self.rules.poll_interval * self._random.uniform(0.9, 1.1)
        # The rate limit would delay the deletion of many keys by minutes.
        delay = backoff + (0.0 if self._probes else self._take_token(now + backoff))
        if self.is_denied:  # A changed policy does not end Consul's blocking queries.
            max_wait = min(max_wait, self.rules.refused_delay)
        wait = min(self.rules.wait, max_wait) if index else 0.0
        timeout = extended(self.rules.margin, wait + wait / 16)
        probe = Query(*self._probes[-1]) if self._probes else None
        self._pending = Ask(index, delay, timeout, wait, self._mode, self._hash, probe)
        return self._pending

    def remember(self, data: Any) -> None:
        """Note a result that is in use, so that its loss must be explained."""
        if data and hasattr(data, "__iter__"):
            self._last_item = next(iter(data))

    def received(
        self,
        query: Query,
        response: Response,
        *,
        has_token: bool = True,
        decoded: Callable[[], Any] | None = None,
    ) -> Verdict:
        """Process the response to the pending request, and decide on its ``Trust``.

        ``decoded`` replaces the decoder of the query's ``Kind``. Raises ClientError for
        an error response, and HiddenError for a denied list. The caller must then
        call ``failed``.
        """
        status, headers, body = response.status, response.headers, response.body
        if self._probes:
            probe = self._probes.pop()
            self._readable[probe] = (
                shows_token(status, body)
                if probe[0] == OWN_TOKEN
                else probe_passes(
                    status, headers, body, has_token=not self.is_anonymous
                )
            )
            # The list is read again, because the token might have changed since.
            return self._discard(self._mode)
        # An agent that has listed items has the endpoint, so this 404 is a proxy's.
        is_foreign = query.path in NEWER_LISTS and bool(self.data)
        if status != 200 and (status != 404 or is_foreign or not query.missing_is_data):
            raise error_of(response)
        is_key = is_single_key(query.path, query.params)
        if omission(headers, body, has_token=has_token, is_key=is_key) != ANONYMOUS:
            self.has_default_token = None
        elif self.has_default_token is None or self.is_denied or not self.is_settled:
            probe = own_token((query.path, query.params))
            self.has_default_token = self._can_read([probe])
            if self._probes:
                return self._discard(self._mode)
        has_token = has_token or bool(self.has_default_token)
        trust = trust_of(query.path, headers, body, has_token=has_token)
        if is_key:
            trust = Trust.COMPLETE  # An unreadable key is denied, not hidden.
        salt = b"%d %d" % (status, trust is Trust.COMPLETE)
        digest = hashlib.blake2b(body, digest_size=16, salt=salt).digest()
        result = decoded or (lambda: decode(query, status, body))
        old = self.data if self.ready else self.inherited
        is_denied = False
        if (digest != self._digest or self.is_denied) and is_empty(query.path, body):
            self.is_anonymous = trust is Trust.PARTIAL and self._last_item is None
            mode = self.rules.on_denied
            if self.is_anonymous:
                mode = "accept" if old else self.rules.on_denied_without_token or mode
            is_denied = not self._is_really_empty(query, response, trust, mode)
            if is_denied and (old or mode == "error"):
                raise HiddenError
            if self._probes:
                return self._discard(Mode.CONSISTENT if self.data else self._mode)
        keeps = self.rules.keep_hidden and query.kind is Kind.KV_PAIRS
        merges = keeps and trust is not Trust.COMPLETE and bool(old)
        visible = None
        if merges and digest != self._digest:
            merged = self._with_hidden_keys(query, old, visible := result())
            if self._probes:
                return self._discard(self._mode)
            verdict = self.answered(freshness_of(headers), digest, lambda: merged)
            if merged != visible:
                self._digest = b""  # A grant can show that a kept key was deleted.
        else:
            verdict = self.answered(freshness_of(headers), digest, result)
        if verdict is Verdict.DISTRUSTED:
            return verdict
        trust = Trust.PARTIAL if trust is Trust.UNKNOWN else trust
        if is_denied != self.is_denied or (is_denied and trust is not self.trust):
            verdict = Verdict.CHANGED
        self.trust, self.is_denied, self.inherited = trust, is_denied, None
        self.keeps_hidden_keys = merges and not self._digest
        self._readable.clear()
        # A probe of a kept key would fail, and so prevent real deletions.
        self.remember(visible if merges else self.data)
        return verdict

    def _is_really_empty(
        self, query: Query, response: Response, trust: Trust, mode: str
    ) -> bool:
        """Return whether the token can read an empty list, as far as probes show."""
        request = query.path, query.params
        if trust is Trust.COMPLETE:
            # Otherwise, a service at zero would make any token look right.
            denies = response.headers.get("x-consul-default-acl-policy") == "deny"
            is_unproven = mode == "keep" and denies and self._last_item is None
            return not is_unproven or self._can_read(probes_for(request)[:1])
        if mode == "accept":
            return True
        is_guarded = self.rules.on_denied_without_token != "accept"
        if is_guarded and trust is Trust.PARTIAL and is_never_empty(request):
            return False
        others = unnamed_probes(request, response.body) if mode == "error" else ()
        if self._can_read(probes_for(request, self._last_item) or others):
            return True
        has_items = self.data or self.inherited
        return not has_items and self._can_read(probes_for(request) or others)

    def _can_read(self, probes: Sequence[Request]) -> bool:
        """Return whether no probe was denied so far, and plan the next one."""
        for probe in probes:
            if probe not in self._readable:
                self._probes.append(probe)
                break
            if not self._readable[probe]:
                return False
        return True

    def _with_hidden_keys(self, query: Query, old: Any, visible: Any) -> Any:
        """Return the visible KV pairs, and the old ones that have become unreadable."""
        request, names = (query.path, query.params), {p.key for p in visible or ()}
        missing = (pair for pair in old if pair.key not in names)
        kept = [p for p in missing if not self._can_read(probes_for(request, p))]
        return sorted([*(visible or ()), *kept], key=lambda p: p.key) or visible

    def answered(
        self,
        freshness: Freshness,
        digest: bytes,
        decoded: Callable[[], Any],
    ) -> Verdict:
        """Process the agent's response to a live query's request, and return a
        ``Verdict``.

        The verdict says whether the data changed, stayed the same, or the response was
        discarded as possibly outdated. An accepted response updates the stored index
        and data, and marks the query as ready.

        ``freshness`` holds the response's index and staleness headers, and ``digest``
        is a hash of its body. ``decoded`` is a function that returns the decoded body.
        It is called only if the hash has changed.
        """
        request = self._pending
        assert request is not None, "a response without a request"
        self._pending = None
        self._not_before = 0.0
        self._hash = freshness.content_hash
        index = max(freshness.index, 1)
        if request.mode is Mode.STALE and freshness.last_contact > self.rules.max_stale:
            return self._discard(Mode.DEFAULT)
        if self.monotonic and self.blocking and index < self.index:
            self._failures = 0
            return self._discard(Mode.DEFAULT)
        if self.ready and digest == self._digest:
            return self._settle(index)
        data = decoded()
        if (
            self.rules.confirm_empty
            and request.mode is not Mode.CONSISTENT
            and self.ready
            and self.data
            and not data
        ):
            return self._discard(Mode.CONSISTENT)
        self._digest = digest
        changed = not self.ready or data != self.data
        self.ready = True
        self.data = data
        self._settle(index)
        return Verdict.CHANGED if changed else Verdict.SAME

    def failed(
        self,
        now: float,
        *,
        retryable: bool = True,
        retry_after: float | None = None,
        counts: bool = True,
    ) -> float:
        """Record that a live query's request failed, and return the backoff delay in
        seconds.

        The blocking query index is reset, because the agent might have lost its state.
        The last result is kept. An error that is not ``retryable`` gets a longer
        minimum delay. ``retry_after`` is the delay that the agent requested, if any.
        Only a failure that ``counts`` doubles the backoff.
        """
        self._pending = None
        self.trust = Trust.UNKNOWN
        self._probes, self._readable = [], {}
        self._failures += counts
        self.index = 0
        self._must_retry = False
        rules = self.rules
        delay = backoff_delay(self._failures, rules.backoff_base, rules.backoff_cap)
        if not retryable:
            delay = max(delay, rules.refused_delay)
        delay *= self._random.uniform(0.5, 1.0)
        if retry_after is not None:
            delay = max(delay, min(retry_after, rules.backoff_cap))
        self._not_before = now + delay
        self._mode_reset()
        return delay

    def end_backoff(self) -> None:
        """Plan the next request without a backoff, because the caller has waited."""
        self._not_before = 0.0

    def unanswered(self) -> None:
        """Discard the pending request without counting it as a failure.

        The caller uses this method when the agent has rejected the connection because
        of its connection limit. Unlike ``failed``, it causes no backoff and keeps the
        blocking query index.
        """
        self._pending = None

    def _discard(self, mode: Mode) -> Verdict:
        self.index = 0
        self._mode = mode
        self._must_retry = True
        return Verdict.DISTRUSTED

    def _settle(self, index: int) -> Verdict:
        self._failures = 0
        if self.blocking:
            self.index = index
        self._mode_reset()
        return Verdict.SAME

    def _mode_reset(self) -> None:
        self._mode = Mode.STALE if self.rules.stale else Mode.DEFAULT
        self._must_retry = False

    def _take_token(self, now: float) -> float:
        """Consume a rate-limit token; return the seconds to wait before the request."""
        rules = self.rules
        passed = max(now - self._refilled_at, 0.0)
        self._refilled_at = max(now, self._refilled_at)
        self._tokens = min(self._tokens + passed * rules.rate, float(rules.burst))
        self._tokens -= 1.0
        return max(-self._tokens / rules.rate, 0.0)
