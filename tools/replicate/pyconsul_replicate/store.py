"""Access to the source's or destination's KV store: reads, watches and writes."""

from __future__ import annotations

import asyncio
import random
import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Sequence
from urllib.parse import quote

import msgspec

from pyconsul_client.advice import FILTERED, is_unknown_token, omission, read_permission
from pyconsul_client.blocking.core import Rules, Verdict, ViewCore
from pyconsul_client.blocking.trust import (
    OWN_TOKEN,
    Trust,
    probe_passes,
    probes_for,
    shows_token,
    trust_of,
)
from pyconsul_client.errors import ApiError, HiddenError
from pyconsul_client.http.responses import Response, error_of, freshness_of
from pyconsul_client.outage import is_outage
from pyconsul_client.queries import Query
from pyconsul_replicate.errors import decode_reply
from pyconsul_replicate.model import is_directory

from .agent_client import RESPONSE_TIMEOUT_S, Agent
from .batches import (
    MAX_OPERATIONS,
    Fence,
    Operation,
    UnconditionalWrite,
    conflicts,
    encode,
    indexes,
)
from .blocks import Block
from .errors import LeadershipLostError, ReplyError
from .model import Entry, PrefixMapping
from .plan import Write

_ENTRIES = msgspec.json.Decoder(list[Entry] | None)
_NAMES = msgspec.json.Decoder(list[str] | None)
_NOT_IN_URL = re.compile(r"//|(?:\A|/)\.(?:/|\Z)")
"""An agent redirects such a path to another one."""
_NOT_A_KEY = re.compile(r"\A[\s/]|\s\Z|(?:\A|/)\.\.(?:/|\Z)")
"""Consul 2.1 was observed to reject such a name, even as the prefix of a read."""
EARLY_S = 0.2
WATCH_RATE = 1000.0
"""The maximum number of requests per second of one watch."""
ABSENT_KEY = "pyconsul-replicate/no-such-key"
"""A key that never exists; reading it returns the index of the whole KV store."""


class Listing(msgspec.Struct, frozen=True):
    """The entries of a KV response, with the response's index."""

    entries: list[Entry]
    index: int
    trust: Trust = Trust.COMPLETE
    prefix_index: int = 0
    """The index of the last write or recent delete below the prefix."""
    is_filtered: bool = False
    """Whether the agent has reported that ACLs removed entries."""


class Identity(msgspec.Struct, frozen=True):
    """The IDs that a pyconsul datacenter reports. Either can be empty."""

    datacenter_id: str = msgspec.field(default="", name="DatacenterID")
    restore_id: str = msgspec.field(default="", name="RestoreID")
    """Each snapshot restore replaces it."""


class Status(msgspec.Struct, frozen=True, rename="pascal", kw_only=True):
    """The content of the KV key in which a replication job records its progress.

    The first three fields are the same as in consul-replicate's status key.
    """

    last_replicated: int = 0
    source: str = ""
    destination: str = ""
    datacenter: str = ""
    """The source's datacenter."""
    into: str = ""
    """The destination's datacenter."""
    source_index: int = 0
    """Highest index of the source's whole KV store that was seen."""
    cluster: str = ""
    """The source's trust domain, if it reports one."""
    origin: bool = False
    """Whether copies are tagged with their source datacenter."""
    identity: Identity | None = None
    """The last IDs that the source has reported."""
    newest: int = 0
    """Without IDs, the highest ModifyIndex of the source keys below the prefix."""
    seen_at: float | None = None
    """A Unix time at which the source still had the key with that index."""
    restored_at: float | None = None
    """Without IDs, the Unix time of the last snapshot in the change history, or 0."""
    blocked: Block | None = None


_STATUS = msgspec.json.Decoder(Status)


def path_of(key: str) -> str:
    """Return the URL path of a key in the KV API."""
    return "/v1/kv/" + quote(key, safe="/-._~")


class Store:
    """A client for the KV store of a replication source or destination.

    If ``max_stale`` is positive, listings and blocking queries use stale reads. Reads
    that confirm deletes always use the ``consistent`` mode. Failed requests raise
    TransportError or ApiError.
    """

    def __init__(self, agent: Agent, *, max_stale: float = 0.0) -> None:
        self.agent = agent
        self._max_stale = max_stale
        self.lacks_agent_read = False
        """Whether ``datacenter`` was denied the agent's own configuration."""
        self.fence: Fence | None = None
        """The leader lock that every transaction checks, if election is enabled."""

    @property
    def max_operations(self) -> int:
        """The maximum number of KV operations that a caller can put in one transaction.

        With leader election the number is one lower, because each transaction also
        checks that this replicator still holds the leader lock.
        """
        return MAX_OPERATIONS - (self.fence is not None)

    @property
    def allows_stale(self) -> bool:
        """Whether any server can respond to a read that is not consistent."""
        return self._max_stale > 0

    async def tree(
        self, pair: PrefixMapping, *, source: bool, consistent: bool = False
    ) -> Listing:
        """Return all KV entries under one side of the prefix mapping ``pair``.

        If ``source`` is true, ``pair.source`` is read. Otherwise ``pair.destination``
        is read.
        """
        root = pair.source if source else pair.destination
        if pair.only_key:
            return await self.entries(root, exact=True, consistent=consistent)
        if is_directory(root):
            return await self.entries(root, consistent=consistent)
        # Recursing on the bare name would also read siblings, such as ``rp2`` for
        # ``rp``.
        own, below = await asyncio.gather(
            self.entries(root, exact=True, consistent=consistent),
            self.entries(f"{root}/", consistent=consistent),
        )
        entries = [*own.entries, *below.entries]
        index = max((e.modify_index for e in entries), default=below.index)
        return Listing(entries, index, below.trust, below.index, below.is_filtered)

    async def entries(
        self, prefix: str, *, exact: bool = False, consistent: bool = False
    ) -> Listing:
        """Return the entries under ``prefix``, or only that key if ``exact``.

        Raises HiddenError if ACLs hide the whole prefix.
        """
        response = await self._read(prefix, [] if exact else ["recurse"], consistent)
        if exact:
            return listing(response)  # An unreadable key is denied, not hidden.
        agent, path = self.agent, f"/v1/kv/{prefix}"
        trust = trust_of(
            path, response.headers, response.body, has_token=agent.has_token
        )
        if trust is Trust.PARTIAL and response.status == 404:
            reply = await agent.request("GET", OWN_TOKEN)
            if shows_token(reply.status, reply.body):
                return listing(response)
        if trust is Trust.UNKNOWN:
            if not await self.can_read_below(prefix):
                raise agent.explained(HiddenError(), read_permission(path))
            trust = Trust.PARTIAL
        agent.note_omission(path, response)
        return listing(response, trust)

    async def can_read_below(self, prefix: str) -> bool:
        """Return whether the token could read a new key directly below ``prefix``."""
        for probe in probes_for((f"/v1/kv/{prefix}", (("recurse", ""),))):
            reply = await self.agent.request("GET", Query(*probe).target())
            if not probe_passes(reply.status, reply.headers, reply.body):
                return False
        return True

    async def hides_keys(self, prefix: str) -> bool:
        """Return whether ACLs hide a key with this prefix, or deny listing it."""
        if _NOT_IN_URL.search(prefix) or _NOT_A_KEY.search(prefix):
            return await self.hides_any([prefix])
        try:
            response = await self._read(prefix, ["keys", "separator=/"], False)
        except ApiError as error:
            if error.status != 403 or is_unknown_token(error):
                raise
            return True
        return _is_filtered(response)

    async def hides_any(self, prefixes: Iterable[str]) -> bool:
        """Return whether one read-only transaction shows hidden keys with a prefix.

        The response has the visible values, so the prefixes should have none.
        """
        valid = [prefix for prefix in prefixes if not _NOT_A_KEY.search(prefix)]
        if not valid:
            return False
        reads = [{"KV": {"Verb": "get-tree", "Key": prefix}} for prefix in valid]
        target = "/v1/txn" + "?stale" * self.allows_stale
        response = await self.agent.request("PUT", target, msgspec.json.encode(reads))
        # A proxy or ``allow_write_http_from`` can reject every PUT to a source.
        if response.status == 429 or response.status >= 500:
            raise error_of(response)
        if response.status != 200:
            return False
        # Consul reports this only in the body of a transaction, not in a header.
        return decode_reply(_READS, response.body, "/v1/txn").is_filtered

    async def watch(
        self,
        prefix: str,
        on_change: Callable[[Response], None],
        *,
        exact: bool,
        index: int,
        wait: int,
    ) -> None:
        """Call ``on_change`` for each change under ``prefix`` after ``index``.

        If ``exact`` is true, only the key ``prefix`` itself is read. Each query
        waits up to ``wait`` seconds. This method runs until a request fails.
        """
        query = Query(f"/v1/kv/{prefix}", () if exact else (("recurse", ""),))
        await self.follow(query, on_change, index=index, wait=wait)

    async def follow(
        self,
        query: Query,
        on_change: Callable[[Response], None],
        *,
        index: int,
        wait: int,
        pause: float = 0.0,
    ) -> None:
        """Repeat a blocking query like ``watch``, with a ``pause`` after each one."""
        rules = Rules(
            wait=wait,
            margin=RESPONSE_TIMEOUT_S,
            stale=self.allows_stale,
            max_stale=self._max_stale,
            rate=WATCH_RATE,
            confirm_empty=False,  # Each delete is confirmed separately.
        )
        core = ViewCore(rules, random.Random())
        core.index = index
        agent, clock = self.agent, asyncio.get_running_loop().time
        while True:
            ask = core.ask(started_at := clock())
            if ask.delay:
                await asyncio.sleep(ask.delay)
            response = await agent.request("GET", ask.target(query), within=ask.timeout)
            try:
                # A placeholder keeps the core from holding all values in memory.
                verdict = core.received(
                    query, response, has_token=agent.has_token, decoded=object
                )
            except ApiError as error:
                raise agent.explained(error, read_permission(query.path)) from error
            if verdict is Verdict.DISTRUSTED:
                continue
            _require_index(query.path, response)
            if verdict is Verdict.CHANGED or core.index != index:
                index = core.index
                on_change(response)
            elif clock() - started_at < EARLY_S:
                # An unhealthy server responds immediately; avoid a busy loop.
                await asyncio.sleep(EARLY_S)
            if pause:
                await asyncio.sleep(pause)

    async def kv_index(self, *, consistent: bool = True) -> int:
        """Return the index of the whole KV store."""
        return (await self._read(ABSENT_KEY, ["keys"], consistent)).index

    async def exists(self, key: str) -> bool:
        """Return whether a key exists, using a consistent read."""
        return bool((await self.entries(key, exact=True, consistent=True)).entries)

    async def commit(
        self,
        batch: Sequence[Operation | UnconditionalWrite],
        *,
        reports_size: bool = False,
    ) -> tuple[dict[str, int], dict[int, str]]:
        """Commit the KV operations ``batch`` in one transaction.

        Returns two dicts: the new index of each written key, and the error of each
        failed operation by its position in the transaction. Raises LeadershipLostError
        if this replicator no longer holds the leader lock. With ``reports_size``, a
        value that is too large is a failed operation instead of an ApiError.
        """
        try:
            response = await self.agent.put("/v1/txn", encode(batch, self.fence))
        except ApiError as error:
            # The agent rejects the whole request for one value above its limit.
            named = [at for at, op in enumerate(batch) if f'"{op.key}"' in error.text]
            if not (reports_size and error.status == 413 and named):
                raise
            return {}, {named[0]: error.text}
        if response.status == 409:
            failed = conflicts(response.body)
            if not failed:
                raise ReplyError("/v1/txn: rejected without a reason")
            if self.fence is not None and len(batch) in failed:
                raise LeadershipLostError(f"no longer the leader: {failed[len(batch)]}")
            return {}, failed
        return indexes(response.body), {}

    async def write_large(self, write: Write) -> bool:
        """Write a value that is too large for a transaction, using a plain KV PUT.

        Returns ``False`` if the check-and-set fails.
        """
        ttl = f"&ttl={quote(write.ttl)}" if write.ttl else ""
        return await self._put(write, f"cas={write.index}&flags={write.flags}{ttl}")

    async def put(self, mark: UnconditionalWrite) -> None:
        """Write a key unconditionally, outside a transaction."""
        await self._put(mark, f"flags={mark.flags}")

    async def _put(self, write: Write | UnconditionalWrite, params: str) -> bool:
        target = f"{path_of(write.key)}?{params}"
        response = await self.agent.put(target, b64decode(write.value))
        if response.status != 200:
            raise ApiError(
                response.status, response.body[:200].decode("utf-8", "replace")
            )
        return response.body.strip() == b"true"

    async def datacenter(self) -> str:
        """Return the name of the agent's own datacenter."""
        try:
            response = await self.agent.get(path := "/v1/agent/self")
            return decode_reply(_SELF, response.body, path).config.datacenter
        except ApiError as error:
            if error.status != 403:
                raise
        self.lacks_agent_read = True
        # This list needs no permission. Its order by RTT puts the local name first.
        response = await self.agent.get(path := "/v1/catalog/datacenters")
        if not (names := decode_reply(_NAMES, response.body, path)):
            raise ReplyError(f"{path}: no datacenter")
        return names[0]

    async def optional(self, target: str) -> Response | None:
        """Read an endpoint; return ``None`` if the cluster does not offer it."""
        response = await self.agent.request("GET", target)
        if response.status == 200:
            return response
        if is_outage(error := error_of(response)) or response.status in (429, 503):
            raise error
        return None

    async def cluster(self) -> str:
        """Return the cluster's trust domain, or ``""`` if it has none."""
        mode = "?stale" if self.allows_stale else ""
        response = await self.optional(f"/v1/connect/ca/roots{mode}")
        try:
            return _ROOTS.decode(response.body).trust_domain if response else ""
        except msgspec.MsgspecError:
            return ""

    async def identity(self, *, stale: bool) -> Identity | None:
        """Return the datacenter's IDs, or ``None`` if it has none, like Consul."""
        response = await self.optional("/v1/status/identity" + "?stale" * stale)
        try:
            found = _IDENTITY.decode(response.body) if response else None
        except msgspec.MsgspecError:
            return None
        return None if found == Identity() else found

    async def leader(self) -> str:
        """Return the address of the leader."""
        response = await self.agent.get("/v1/status/leader")
        return response.body.decode("utf-8", "replace").strip().strip('"')

    async def _read(self, key: str, params: list[str], consistent: bool) -> Response:
        def target(*mode: str) -> str:
            return f"{path_of(key)}?{'&'.join((*params, *mode))}".removesuffix("?")

        if consistent:
            response = await self.agent.get(target("consistent"))
        elif self.allows_stale:
            response = await self.agent.get(target("stale"))
            age = freshness_of(response.headers).last_contact
            if age > self._max_stale:
                response = await self.agent.get(target())
        else:
            response = await self.agent.get(target())
        _require_index(path_of(key), response)
        return response


def _require_index(path: str, response: Response) -> None:
    # A proxy's 404 must not count as an empty prefix.
    if not response.index:
        raise ApiError(500, f"{path}: no index, or no leader known")


def listing(response: Response, trust: Trust | None = None) -> Listing:
    """Decode the entries of an accepted KV response; raises ReplyError."""
    if trust is None:
        is_complete = trust_of("", response.headers, response.body) is Trust.COMPLETE
        trust = Trust.COMPLETE if is_complete else Trust.PARTIAL
    entries = None
    if response.status != 404:
        entries = decode_reply(_ENTRIES, response.body, "/v1/kv")
    index = response.index
    return Listing(entries or [], index, trust, index, _is_filtered(response))


def _is_filtered(response: Response) -> bool:
    return omission(response.headers, b"", has_token=True, is_key=False) == FILTERED


def name_list(response: Response) -> list[str]:
    """Decode the key names of a ``?keys`` response; raises ReplyError."""
    if response.status == 404:
        return []
    return decode_reply(_NAMES, response.body, "/v1/kv") or []


def status_of(entry: Entry) -> Status:
    """Decode the replication progress that is stored in the KV entry ``entry``.

    Returns an empty ``Status`` if the value is invalid.
    """
    try:
        return _STATUS.decode(b64decode(entry.value or ""))
    except msgspec.MsgspecError, ValueError:
        return Status()


def status_value(status: Status) -> str:
    """Encode a job's status as indented JSON and return it in base64."""
    text = msgspec.json.format(msgspec.json.encode(status), indent=2)
    return b64encode(text).decode()


class _Config(msgspec.Struct, rename="pascal"):
    datacenter: str = ""


class _Self(msgspec.Struct, rename="pascal"):
    config: _Config


class _Roots(msgspec.Struct, rename="pascal"):
    trust_domain: str = ""


class _Reads(msgspec.Struct):
    is_filtered: bool = msgspec.field(default=False, name="ResultsFilteredByACLs")


_IDENTITY = msgspec.json.Decoder(Identity)
_READS = msgspec.json.Decoder(_Reads)
_ROOTS = msgspec.json.Decoder(_Roots)
_SELF = msgspec.json.Decoder(_Self)
