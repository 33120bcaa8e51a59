"""Caching and renewal of the leaf certificates of local services.

The agent generates each private key and gives it only to callers with
``service:write``. A certificate is renewed after at least two thirds of its lifetime,
and soon after a CA rotation. Random delays keep a cluster's agents from renewing at the
same time.
"""

from __future__ import annotations

import asyncio
import logging
import time
from asyncio import Future, Task
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import NamedTuple

from msgspec.structs import replace

from pyconsul.agent.mesh.ca_roots import RootsWatcher
from pyconsul.calls.watch import await_call
from pyconsul.lib.futures import fail, succeed
from pyconsul.mesh.names import ServiceName, SpiffeError, parse_spiffe_uri
from pyconsul.types.durations import MINUTE, SECOND
from pyconsul.types.errors import ConsulError, TooManyRequestsError
from pyconsul.types.mesh import CASignRequest, IssuedCert
from pyconsul.types.messages import Caller
from pyconsul_client.backoff import Backoff
from pyconsul_client.limits import Limit

_log = logging.getLogger("agent.leaf-certs")
CERTIFICATES_MAX = Limit(8192, "leaf_certificates")
"""Leaf certificates that an agent caches. Requests for additional ones get a 429."""
WAIT = 10 * MINUTE
"""The timeout of a blocking query that does not set `wait`."""
UNUSED_S = 3 * 24 * 3600.0
"""A certificate that was not requested for this many seconds is not renewed."""
SPREAD_S = 20.0
"""The maximum renewal delay after a CA rotation; the old root is still trusted."""
_RETRY_S, _RETRY_S_MAX = 1.0, 300.0
_RENEW_FRACTION = (0.66, 0.9)
"""The range of the lifetime fraction after which a certificate is renewed."""
_CLOCK_CHECK_S = 3600.0
"""Seconds between wall clock checks, because the clock can jump or the host sleep."""


class LeafKey(NamedTuple):
    """The cache key of a leaf certificate; it includes the token, as ACLs can
    differ.
    """

    service: str
    datacenter: str
    token: str
    dns_names: tuple[str, ...] = ()
    """Additional DNS names, for gateways that clients reach by DNS."""


@dataclass(slots=True, eq=False)
class _CacheEntry:
    key: LeafKey
    last_used: float
    issued: IssuedCert | None = None
    waiting: set[Future[None]] = field(default_factory=set[Future[None]])
    task: Task[None] | None = None


class LeafCertCache:
    """Caches leaf certificates and renews each in a task for as long as it is used."""

    def __init__(self, caller: Caller, random: Random | None = None) -> None:
        self._caller = caller
        self._random = random or Random()
        self._entries: dict[LeafKey, _CacheEntry] = {}
        self._roots: dict[str, RootsWatcher] = {}

    async def get(self, key: LeafKey, min_index: int = 0, wait: int = 0) -> IssuedCert:
        """Return a service's leaf certificate, waiting for an index above
        ``min_index``.

        After ``wait`` nanoseconds, the current certificate is returned. Raises
        ``ConsulError``.
        """
        loop = asyncio.get_running_loop()
        entry = self._entries.get(key)
        if entry is None:
            if CERTIFICATES_MAX.is_full(len(self._entries)):
                raise TooManyRequestsError(
                    "this agent has too many certificates in its cache"
                )
            entry = self._entries[key] = _CacheEntry(key, loop.time())
            entry.task = loop.create_task(self._renew_loop(entry))
            entry.task.add_done_callback(partial(self._forget, entry))
        entry.last_used = loop.time()
        until = loop.time() + (wait or WAIT) / SECOND
        while entry.issued is None or entry.issued.modify_index <= min_index:
            changed: Future[None] = loop.create_future()
            entry.waiting.add(changed)
            try:
                async with asyncio.timeout_at(until):
                    await changed
            except TimeoutError:
                if entry.issued is None:
                    raise ConsulError(
                        "the certificate was not signed in time"
                    ) from None
                break
            finally:
                entry.waiting.discard(changed)
        return entry.issued

    def stop(self) -> None:
        """Cancel all renewal tasks; waiting requests fail with an error."""
        for entry in self._entries.values():
            if entry.task is not None:
                entry.task.cancel()
        for roots in self._roots.values():
            roots.stop()

    def _forget(self, entry: _CacheEntry, task: Task[None]) -> None:
        """Remove a cache entry whose task has ended, and fail its waiters."""
        del self._entries[entry.key]
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, ConsulError):
            _log.error(
                "leaf certificate task failed: service=%s",
                entry.key.service,
                exc_info=error,
            )
        for waiting in entry.waiting:
            fail(waiting, error or ConsulError("the agent is shutting down"))

    # -- one certificate

    async def _renew_loop(self, entry: _CacheEntry) -> None:
        """Issue a certificate and keep renewing it while it is in use.

        Raises ``ConsulError`` if the first certificate cannot be issued.
        """
        loop = asyncio.get_running_loop()
        key, backoff = entry.key, Backoff(_RETRY_S, _RETRY_S_MAX, self._random.random)
        while loop.time() - entry.last_used < UNUSED_S:
            try:
                entry.issued, root = await self._issue(key)
            except ConsulError as error:
                if entry.issued is None:
                    raise
                _log.warning('failed to renew: service=%s error="%s"', key[0], error)
                await asyncio.sleep(backoff.next_delay())
                continue
            backoff.reset()
            for waiting in entry.waiting:
                succeed(waiting, None)
            await self._until_due(key.datacenter, entry.issued, root)

    async def _issue(self, key: LeafKey) -> tuple[IssuedCert, str]:
        """Issue a certificate; return it with its private key, and the active root's
        ID.
        """
        roots = await self._roots_of(key.datacenter).get()
        name = ServiceName(
            trust_domain=roots.trust_domain,
            datacenter=key.datacenter,
            service=key.service,
        )
        try:
            parse_spiffe_uri(name.uri)
        except SpiffeError as error:
            raise ConsulError(str(error)) from None
        private_key, csr = await asyncio.to_thread(
            _make_request, name.uri, key.dns_names
        )
        args = CASignRequest(csr=csr, datacenter=key.datacenter, token=key.token)
        issued = (await await_call(self._caller, "ConnectCA.Sign", args)).value
        return replace(issued, private_key_pem=private_key), roots.active_root_id

    async def _until_due(self, datacenter: str, issued: IssuedCert, root: str) -> None:
        """Wait until a certificate is due for renewal or the active root changes."""
        life = issued.valid_before - issued.valid_after
        due = issued.valid_after + int(life * self._random.uniform(*_RENEW_FRACTION))
        roots = self._roots_of(datacenter)
        while (left_s := (due - time.time_ns()) / SECOND) > 0:
            if await roots.wait_for_rotation(root, min(left_s, _CLOCK_CHECK_S)):
                await asyncio.sleep(self._random.uniform(0, SPREAD_S))
                return

    def _roots_of(self, datacenter: str) -> RootsWatcher:
        found = self._roots.get(datacenter)
        if found is None:
            found = RootsWatcher(self._caller, datacenter, self._random)
            self._roots[datacenter] = found
        return found


def _make_request(uri: str, dns_names: tuple[str, ...]) -> tuple[str, str]:
    """Generate a private key and a CSR; this blocks, so it runs in a thread."""
    from pyconsul.mesh import certificates
    from pyconsul.mesh.settings import Settings

    private_key = certificates.make_key(Settings())
    return private_key, certificates.make_request(private_key, uri, dns_names)
