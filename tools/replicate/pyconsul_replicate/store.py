"""Access to the source's or destination's KV store: reads, watches and writes."""

from __future__ import annotations

import asyncio
from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence
from urllib.parse import quote

import msgspec

from pyconsul_client.errors import ApiError
from pyconsul_client.http.responses import Response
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
from .errors import LeadershipLostError, ReplyError
from .model import Entry, PrefixMapping
from .plan import Write

_ENTRIES = msgspec.json.Decoder(list[Entry] | None)
_NAMES = msgspec.json.Decoder(list[str] | None)
EARLY_S = 0.2
ABSENT_KEY = "pyconsul-replicate/no-such-key"
"""A key that never exists; reading it returns the index of the whole KV store."""


class Listing(msgspec.Struct, frozen=True):
    """The entries of a KV response, with the response's index."""

    entries: list[Entry]
    index: int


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
        self.fence: Fence | None = None
        """The leader lock that every transaction checks, if election is enabled."""

    @property
    def max_operations(self) -> int:
        """The maximum number of KV operations that a caller can put in one transaction.

        With leader election the number is one lower, because each transaction also
        checks that this replicator still holds the leader lock.
        """
        return MAX_OPERATIONS - (self.fence is not None)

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
        return Listing(
            entries, max((e.modify_index for e in entries), default=below.index)
        )

    async def entries(
        self, prefix: str, *, exact: bool = False, consistent: bool = False
    ) -> Listing:
        """Return the entries under ``prefix``, or only that key if ``exact``."""
        params = [] if exact else ["recurse"]
        params += ["consistent"] if consistent else self._mode()
        return listing(await self._read(prefix, params))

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
        clock = asyncio.get_running_loop().time
        while True:
            started_at = clock()
            response = await self._block(
                prefix, [] if exact else ["recurse"], index, wait
            )
            if response.index != index:
                on_change(response)
            elif clock() - started_at < EARLY_S:
                # An unhealthy server responds immediately; avoid a busy loop.
                await asyncio.sleep(EARLY_S)
            # If the index went backwards, the state was reset; fetch everything.
            index = response.index if response.index >= index else 0

    async def watch_names(self, tree: str, *, index: int, wait: int) -> Response:
        """Run a blocking query for a tree's key names; return the raw response."""
        return await self._block(tree, ["keys"], index, wait)

    async def _block(
        self, key: str, params: list[str], index: int, wait: int
    ) -> Response:
        params = [*params, *self._mode(), f"index={index}", f"wait={wait}s"]
        return await self._read(key, params, wait * 1.1 + RESPONSE_TIMEOUT_S)

    async def names(self, tree: str) -> set[str]:
        """Return all key names that start with ``tree``, using a consistent read."""
        response = await self._read(tree, ["keys", "consistent"])
        return set(name_list(response))

    async def kv_index(self) -> int:
        """Return the index of the whole KV store, using a consistent read."""
        return (await self._read(ABSENT_KEY, ["keys", "consistent"])).index

    async def exists(self, key: str) -> bool:
        """Return whether a key exists, using a consistent read."""
        return bool((await self.entries(key, exact=True, consistent=True)).entries)

    async def status(self, key: str) -> Status:
        """Return the replication progress that is stored in the KV key ``key``.

        Returns an empty ``Status`` if the key is missing or its value is invalid.
        """
        stored = await self.entries(key, exact=True)
        return status_of(stored.entries[0]) if stored.entries else Status()

    async def commit(
        self, batch: Sequence[Operation | UnconditionalWrite]
    ) -> tuple[dict[str, int], dict[int, str]]:
        """Commit the KV operations ``batch`` in one transaction.

        Returns two dicts: the new index of each written key, and the error of each
        failed operation by its position in the transaction. Raises LeadershipLostError
        if this replicator no longer holds the leader lock.
        """
        response = await self.agent.put("/v1/txn", encode(batch, self.fence))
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
        response = await self.agent.get("/v1/agent/self")
        return decode_reply(_SELF, response.body, "/v1/agent/self").config.datacenter

    async def cluster(self) -> str:
        """Return the cluster's trust domain, or ``""`` if it is unavailable."""
        try:
            response = await self.agent.get("/v1/connect/ca/roots")
            return _ROOTS.decode(response.body).trust_domain
        except (ApiError, msgspec.MsgspecError):
            return ""

    async def leader(self) -> str:
        """Return the address of the leader."""
        response = await self.agent.get("/v1/status/leader")
        return response.body.decode("utf-8", "replace").strip().strip('"')

    def _mode(self) -> list[str]:
        return ["stale"] if self._max_stale else []

    async def _read(
        self, key: str, params: list[str], within: float = RESPONSE_TIMEOUT_S
    ) -> Response:
        target = f"{path_of(key)}?{'&'.join(params)}" if params else path_of(key)
        response = await self.agent.get(target, within)
        if "stale" in params and not self._fresh(response):
            # The response is too stale, so repeat the read once on the leader.
            target = "&".join(word for word in params if word != "stale")
            response = await self.agent.get(f"{path_of(key)}?{target}", within)
        if (
            not response.index
            or response.headers.get("x-consul-knownleader") == "false"
        ):
            # A response without an index or a known leader cannot be trusted.
            raise ApiError(500, f"{path_of(key)}: no index, or no leader known")
        return response

    def _fresh(self, response: Response) -> bool:
        text = response.headers.get("x-consul-lastcontact", "0")
        return text.isdecimal() and int(text) <= self._max_stale * 1000


def listing(response: Response) -> Listing:
    """Decode the entries of a KV response; raises ReplyError."""
    if response.status == 404:
        return Listing([], response.index)
    return Listing(
        decode_reply(_ENTRIES, response.body, "/v1/kv") or [], response.index
    )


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
    except (msgspec.MsgspecError, ValueError):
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


_ROOTS = msgspec.json.Decoder(_Roots)
_SELF = msgspec.json.Decoder(_Self)
