"""Fetch the initial variables from Consul with sequential requests.

This module avoids asyncio, because importing it would delay the start of the child. The
requests follow Consul's documentation of the KV and catalog APIs.
"""

from __future__ import annotations

import json
import time
from binascii import a2b_base64

from pyconsul_client.advice import (
    ANONYMOUS,
    explained,
    is_denied,
    is_single_key,
    omission,
)
from pyconsul_client.blocking.trust import (
    first_probes,
    own_token,
    probe_passes,
    probes_for,
    shows_token,
)
from pyconsul_client.errors import (
    ApiError,
    ClientError,
    HiddenError,
    OptionsError,
    ProtocolError,
    TransportError,
)
from pyconsul_client.oneshot import ConnectionPool, request
from pyconsul_support.runtime import exits
from pyconsul_support.runtime.exits import ToolError
from pyconsul_support.timeouts import (
    DATACENTERS,
    IdleTimeout,
    for_target,
    names_datacenter,
    own_datacenter,
    relayed,
)

from .sources import KeyValues, datacenter_of, describe

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from typing import Any

    from pyconsul_client.advice import OmissionWarnings
    from pyconsul_client.backoff import Backoff
    from pyconsul_client.blocking.trust import Reply
    from pyconsul_client.options import Options

    from .config import Config
    from .sources import QueryResult, SourceQuery

TIMEOUT = IdleTimeout(30.0)
"""Socket timeout for the agent's response, in seconds."""
_SAFE = frozenset(
    b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-._~/"
)


class Blocking:
    """Requests and delays that block, so that a coroutine needs no event loop."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._pool = ConnectionPool()
        self._datacenter: str | None = None
        """The agent's datacenter; it is empty if a proxy blocks the request for it."""
        self._has_timed_out = False
        """Whether the latest request was for the name, and has timed out."""

    async def get(self, target: str) -> Reply:
        """Return the status, headers and body of a read; raises ClientError."""
        if self._datacenter is None and names_datacenter(target):
            if self._has_timed_out:
                # The agent might hang, so this lookup has no time for a relay.
                self._has_timed_out = False
                reply, self._datacenter = self._get(target, TIMEOUT), ""
                return reply
            try:
                status, _, body = self._get(DATACENTERS, TIMEOUT)
            except TransportError as error:
                if isinstance(error.__cause__, TimeoutError):
                    self._has_timed_out = True
                    raise
                reply, self._datacenter = self._get(target, relayed(TIMEOUT)), ""
                return reply
            self._datacenter = own_datacenter(status, body) or None
        return self._get(target, for_target(TIMEOUT, target, self._datacenter or ""))

    def _get(self, target: str, timeout: float) -> Reply:
        options = self._options
        return request("GET", target, options=options, timeout=timeout, pool=self._pool)

    async def sleep(self, seconds: float) -> None:
        """Wait for some seconds."""
        time.sleep(seconds)  # noqa: ASYNC251


async def fetch_all(
    config: Config,
    io: Blocking,
    backoff: Backoff,
    waits: Callable[[str], None],
    omissions: OmissionWarnings,
    *,
    once: bool,
    fallbacks: Mapping[SourceQuery, QueryResult],
) -> dict[SourceQuery, QueryResult]:
    """Fetch the data of all variable sources from Consul.

    Returns a dict that maps each source's query to its result. A failed request is
    logged and retried according to ``backoff``. The callback ``waits`` gets the error
    before each retry delay.

    Raises ToolError (exit status 14) when the retries are exhausted. If ``once`` is
    true, an ACL denial raises that error without any retry. The sources of a datacenter
    that fails get their ``fallbacks`` instead, unless no source can be read.
    """
    results: dict[SourceQuery, QueryResult] = {}
    lost: set[SourceQuery] = set()
    retries = config.consul.retry.retries(backoff)
    # An outage of the agent shows sooner in a local read.
    queries = (source.query for source in config.sources)
    questions = dict.fromkeys(sorted(queries, key=datacenter_of))
    anonymous = 0
    while question := next((q for q in questions if q not in results), None):
        try:
            results[question], kind = await fetch_one(question, config, io)
            omissions.note(kind, question[0])
            anonymous += kind == ANONYMOUS
            if kind != ANONYMOUS:
                retries.reset()
            elif anonymous == len(questions) and config.needs_readable_source:
                # After an error, every list is read again, because ACLs can change.
                empty, results, anonymous = results, {}, 0
                await _require_readable(questions, config, io)
                return empty
        except OptionsError as error:
            raise ToolError(exits.BAD_CONFIG, explained(error, question[0])) from error
        except ClientError as error:
            delay = retries.failed(error)
            text = f"{question[0]}: {explained(error, question[0])}"
            if retries.exhausted or (once and is_denied(error)):
                name = datacenter_of(question)
                lost |= {
                    q for q in questions.keys() - results if datacenter_of(q) == name
                }
                if lost - fallbacks.keys() or len(lost) == len(questions):
                    raise ToolError(exits.FAILED, text) from error
                config.logger.warn(f"{text}; using any cached variables of {name}")
                results |= {query: fallbacks[query] for query in lost}
                continue
            if delay is not None:
                text = f"{describe(question)}: {explained(error, question[0])}"
                config.logger.warn(f"{text} (retry in {delay:.3g}s)")
                waits(text)
            await io.sleep(retries.pause())
    is_unconfirmed = lost and anonymous + len(lost) == len(questions)
    if is_unconfirmed and config.needs_readable_source:
        # A missing token must not replace cached variables with empty lists.
        path = next(query for query in questions if query not in lost)[0]
        raise ToolError(exits.FAILED, f"{path}: {explained(HiddenError(), path)}")
    return results


async def _require_readable(
    questions: Iterable[SourceQuery], config: Config, io: Blocking
) -> None:
    """Raise HiddenError unless a request without a token can read one of the lists."""
    for question in questions:
        if await _probes_pass(probes_for(question), config, io, has_token=False):
            return
    raise HiddenError


async def _probes_pass(
    probes: Iterable[SourceQuery], config: Config, io: Blocking, *, has_token: bool
) -> bool:
    for probe in probes:
        reply = await io.get(target(probe, stale=config.max_stale > 0))
        if not probe_passes(*reply, has_token=has_token):
            return False
    return True


async def fetch_one(
    question: SourceQuery, config: Config, io: Blocking
) -> tuple[QueryResult, str]:
    """Return a query's result and its ``omission`` code; raises ClientError.

    A stale result older than ``max_stale`` is fetched again from the leader. A prefix
    or service that the token cannot read raises HiddenError.
    """
    options, max_stale = config.options, config.max_stale
    status, headers, body = await io.get(target(question, stale=max_stale > 0))
    if max_stale > 0 and not _fresh(headers, max_stale):
        status, headers, body = await io.get(target(question, stale=False))
    probes = first_probes(question, (status, headers, body))
    if config.keep_hidden and not await _probes_pass(
        probes, config, io, has_token=True
    ):
        raise HiddenError
    is_key = question[0].startswith("/v1/kv/")
    has_token, is_single = bool(options.token), is_single_key(*question)
    kind = omission(headers, body, has_token=has_token, is_key=is_single)
    rows = _rows(status, body, is_key=is_key)
    if kind == ANONYMOUS:
        status, _, token = await io.get(target(own_token(question), stale=True))
        kind = "" if shows_token(status, token) else kind
    if not is_key:
        return rows, kind
    try:
        keys = KeyValues((row["Key"], a2b_base64(row["Value"] or "")) for row in rows)
        keys.indexes = [row.get("ModifyIndex", 0) for row in rows]
        keys.read_index = int(headers.get("x-consul-index", 0))
    except (ValueError, KeyError, TypeError) as error:
        raise ProtocolError(f"unexpected response: {error}") from error
    return keys, kind


def _rows(status: int, body: bytes, *, is_key: bool) -> list[dict[str, Any]]:
    if status == 404 and is_key:
        return []
    if status != 200:
        raise ApiError(status, body[:4096].decode("utf-8", "replace").strip())
    try:
        return json.loads(body) or []
    except ValueError as error:
        raise ProtocolError(f"unexpected response: {error}") from error


def target(question: SourceQuery, *, stale: bool) -> str:
    """Return the percent-encoded URL path and query string for a query."""
    path, params = question
    pairs = [*params, ("stale", "")] if stale else list(params)
    query = "&".join(
        f"{name}={_encode(value)}" if value else name for name, value in pairs
    )
    return f"{_encode(path)}?{query}" if query else _encode(path)


def _fresh(headers: Mapping[str, str], max_stale: float) -> bool:
    contact = headers.get("x-consul-lastcontact", "")
    age = int(contact[:18]) / 1000 if contact.isdecimal() else 0.0
    return age <= max_stale


def _encode(text: str) -> str:
    return "".join(
        chr(byte) if byte in _SAFE else f"%{byte:02X}"
        for byte in text.encode("utf-8", "surrogateescape")
    )
