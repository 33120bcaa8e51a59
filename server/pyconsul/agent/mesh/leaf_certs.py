"""Caching and renewal of the leaf certificates of local services.

The agent generates each private key and gives it only to callers that have
``service:write`` at the time of the request. A certificate is renewed after at least
two thirds of its lifetime, and soon after a CA rotation. Random delays keep a cluster's
agents from renewing at the same time.
"""

from __future__ import annotations

import asyncio
import logging
import time
from asyncio import Future, Task
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from random import Random
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.denials import denial_text
from pyconsul.agent.mesh.ca_roots import RootsWatcher
from pyconsul.agent.mesh.waiters import wait_until
from pyconsul.calls.watch import await_call
from pyconsul.lib.futures import fail, succeed
from pyconsul.lib.operations import Operation
from pyconsul.lib.pem_expiry import Certificate
from pyconsul.types.durations import MINUTE, SECOND
from pyconsul.types.errors import (
    AclNotFoundError,
    ConsulError,
    PermissionDeniedError,
    TooManyRequestsError,
)
from pyconsul.types.mesh import CASignRequest, IssuedCert
from pyconsul.types.messages import Caller
from pyconsul_client.backoff import Backoff
from pyconsul_client.mesh.names import (
    MeshGatewayName,
    ServiceName,
    SpiffeError,
    parse_spiffe_uri,
)
from pyconsul_support.bounded import estimate_bytes
from pyconsul_support.limits import Limit
from pyconsul_support.redaction import SecretStr, hide_secrets

_log = logging.getLogger("agent.leaf-certs")
CERTIFICATES_MAX = Limit(8192, "leaf_certificates")
"""Leaf certificates that an agent caches; the least recently used one is evicted, and
a request gets status 429 only if other requests are waiting for all of them.
"""
WAIT = 10 * MINUTE
"""The timeout of a blocking query that does not set `wait`."""
LEAF_CACHE_BYTES = Limit(64 << 20, "leaf_cache_bytes")
"""Estimated memory of the leaf certificates that an agent caches; the least recently
used one is evicted.

Only certificates with many DNS names reach this limit before `leaf_certificates`.
"""
_CERTIFICATE_BYTES = 6_000  # Estimated memory of a certificate, its key and its task.
UNUSED_S = 3 * 24 * 3600.0
"""A certificate that was not requested for this many seconds is not renewed."""
SPREAD_S = 20.0
"""The maximum renewal delay after a CA rotation; the old root is still trusted."""
_RETRY_S, _RETRY_S_MAX = 1.0, 300.0
_RENEW_FRACTION = (0.66, 0.9)
"""A certificate is renewed at a random fraction of its lifetime in this range."""
CHECK_S = 30.0
"""Seconds between checks that a cached certificate and its ACL token are still valid.

The certificate is checked repeatedly because the system clock can jump.
"""
_SKEW_MAX = 10 * MINUTE
"""How long the agent waits for a new certificate to become valid.

A certificate is not valid yet if the CA's clock is ahead of the agent's clock.
"""

GetAuthorizer = Callable[[str, str], Authorizer | Future[Authorizer]]
"""Resolves a token in a datacenter; raises ``PermissionDeniedError``."""


class LeafDeniedError(PermissionDeniedError):
    """The token is valid, but it lacks ``service:write`` on the service."""


def is_valid_now(issued: IssuedCert) -> bool:
    """Return whether this machine's clock is within a certificate's lifetime."""
    return issued.valid_after <= time.time_ns() < issued.valid_before


@hide_secrets
class LeafKey(NamedTuple):
    """The cache key of a leaf certificate.

    It includes the ACL token, because different tokens can have different permissions.
    """

    service: str
    datacenter: str
    token: SecretStr
    dns_names: tuple[str, ...] = ()
    """Additional DNS names, for gateways that clients find through DNS."""
    is_mesh_gateway: bool = False
    """Whether the certificate identifies a mesh gateway instead of ``service``."""

    @property
    def size_bytes(self) -> int:
        """The estimated memory of the entry, whose certificate repeats the names."""
        names = "".join((self.service, self.datacenter, self.token, *self.dns_names))
        return _CERTIFICATE_BYTES + 3 * estimate_bytes(names) + 60 * len(self.dns_names)


class LeafState(msgspec.Struct, frozen=True, kw_only=True):
    """A cached certificate and its renewal, for a restart in place."""

    key: LeafKey
    issued: IssuedCert
    root: str
    due: int
    unused_s: float


class _CacheEntry(msgspec.Struct, eq=False):
    key: LeafKey
    last_used: float
    issued: IssuedCert | None = None
    root: str = ""
    """The ID of the root that was active when the certificate was issued."""
    due: int = 0
    """The Unix time of the certificate's renewal, in nanoseconds."""
    waiting: set[Future[None]] = msgspec.field(default_factory=set[Future[None]])
    task: Task[None] | None = None


class LeafCertCache:
    """Caches leaf certificates and renews each in a task for as long as it is used."""

    def __init__(
        self,
        caller: Caller,
        get_authorizer: GetAuthorizer,
        random: Random | None = None,
    ) -> None:
        self._caller = caller
        self._get_authorizer = get_authorizer
        self._random = random or Random()
        self._entries: OrderedDict[LeafKey, _CacheEntry] = OrderedDict()
        """The cache entries, least recently used first."""
        self._size_bytes = 0
        self._roots: dict[str, RootsWatcher] = {}
        self.on_renewal: Callable[[str], None] = lambda outcome: None
        """Called with ``success`` or ``failed`` after each attempt to renew."""

    def certificates(self) -> Iterator[Certificate]:
        """Yield the expiry of each cached certificate."""
        for key, entry in self._entries.items():
            if issued := entry.issued:
                end = issued.valid_before / SECOND
                life = end - issued.valid_after / SECOND
                overdue = end - life * (1 - _RENEW_FRACTION[1]) / 2
                yield Certificate("service", key.service, end, overdue)

    def __len__(self) -> int:
        return len(self._entries)

    async def get(self, key: LeafKey, min_index: int = 0, wait: int = 0) -> IssuedCert:
        """Return a valid leaf certificate for the service in ``key``.

        If the cached certificate's index is not above ``min_index``, wait up to
        ``wait`` nanoseconds for the next certificate. Raises ``ConsulError`` if the
        token is denied or no certificate can be issued.
        """
        until = asyncio.get_running_loop().time() + (wait or WAIT) / SECOND
        if key.datacenter not in self._roots:
            # Keep no state for a datacenter that does not exist.
            roots = RootsWatcher(self._caller, key.datacenter, self._random)
            await roots.get()
            self._roots.setdefault(key.datacenter, roots)
        await self._authorize(key)
        entry = self._use(key)
        if entry.issued is not None and entry.issued.modify_index > min_index:
            return entry.issued
        is_new = await wait_until(entry.waiting, until)
        await self._authorize(key)  # The token might have expired during the wait.
        if entry.issued is None:
            raise ConsulError("the certificate was not signed in time")
        if not (is_new or is_valid_now(entry.issued)):
            return await self.get(key)
        return entry.issued

    def stop(self) -> None:
        """Cancel all renewal tasks; waiting requests fail with an error."""
        for entry in self._entries.values():
            if entry.task is not None:
                entry.task.cancel()
        for roots in self._roots.values():
            roots.stop()

    def states(self) -> list[LeafState]:
        """Return the certificates, least recently used first."""
        now = asyncio.get_running_loop().time()
        return [
            LeafState(
                key=key,
                issued=entry.issued,
                root=entry.root,
                due=entry.due,
                unused_s=now - entry.last_used,
            )
            for key, entry in self._entries.items()
            if entry.issued is not None
        ]

    def restore(self, states: Iterable[LeafState]) -> None:
        """Serve and renew the certificates of another process."""
        for state in states:
            datacenter = state.key.datacenter
            if datacenter not in self._roots:
                roots = RootsWatcher(self._caller, datacenter, self._random)
                self._roots[datacenter] = roots
            entry = self._use(state.key)  # Its task has not begun to run.
            entry.issued, entry.root, entry.due = state.issued, state.root, state.due
            entry.last_used -= state.unused_s

    async def _authorize(self, key: LeafKey) -> None:
        resolved = self._get_authorizer(key.token, key.datacenter)
        authorizer = await resolved if isinstance(resolved, Future) else resolved
        if key.is_mesh_gateway:
            if not authorizer.mesh_write():
                raise LeafDeniedError(denial_text(authorizer, ()))
        elif not authorizer.service_write(key.service):
            raise LeafDeniedError(denial_text(authorizer, (key.service,)))

    def _use(self, key: LeafKey) -> _CacheEntry:
        """Return the cache entry for ``key`` and mark it as recently used.

        If the entry has no valid certificate, a new certificate is requested in the
        background.
        """
        now = asyncio.get_running_loop().time()
        entry = self._entries.get(key)
        if entry is None:
            size = key.size_bytes
            while CERTIFICATES_MAX.is_full(
                len(self._entries)
            ) or LEAF_CACHE_BYTES.is_below(self._size_bytes + size):
                self._evict()
            self._size_bytes += size
            entry = self._entries[key] = _CacheEntry(key, now)
            self._restart(entry)
        elif entry.issued is not None and not is_valid_now(entry.issued):
            self._restart(entry)
        entry.last_used = now
        self._entries.move_to_end(key)
        return entry

    def _evict(self) -> None:
        """Remove the least recently used entry that no request is waiting for."""
        entry = next(
            (leaf for leaf in self._entries.values() if not leaf.waiting), None
        )
        if entry is None:
            raise TooManyRequestsError(
                "this agent has too many certificates in its cache"
            )
        del self._entries[entry.key]
        self._size_bytes -= entry.key.size_bytes
        self._cancel(entry)

    def _restart(self, entry: _CacheEntry) -> None:
        """Discard an entry's certificate and start issuing a new one."""
        self._cancel(entry)
        entry.issued = None
        entry.task = asyncio.get_running_loop().create_task(self._renew_loop(entry))
        entry.task.add_done_callback(partial(self._forget, entry))

    def _cancel(self, entry: _CacheEntry) -> None:
        task, entry.task = entry.task, None
        if task is not None:
            task.cancel()

    def _forget(self, entry: _CacheEntry, task: Task[None]) -> None:
        """Remove a cached leaf certificate after its renewal ``task`` has exited.

        Any requests that are still waiting for this certificate fail with an error.
        """
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, ConsulError):
            _log.error(
                "leaf certificate task failed: service=%s",
                entry.key.service,
                exc_info=error,
            )
        if task is not entry.task:
            return  # The entry was evicted or restarted.
        del self._entries[entry.key]
        self._size_bytes -= entry.key.size_bytes
        for waiting in entry.waiting:
            fail(waiting, error or ConsulError("the agent is shutting down"))

    # -- one certificate

    async def _renew_loop(self, entry: _CacheEntry) -> None:
        """Issue a leaf certificate and keep renewing it while it is in use.

        Raises ``ConsulError`` if there is no valid certificate and none can be issued.
        It also raises if the ACL token is deleted or loses ``service:write``.
        """
        loop = asyncio.get_running_loop()
        key, backoff = entry.key, Backoff(_RETRY_S, _RETRY_S_MAX, self._random.random)
        renewal = Operation(
            "leaf-certificate",
            "failed to renew",
            f"service={key[0]}",
            log=_log,
            reveals="node service",
        )
        if entry.issued is not None:
            await self._until_due(entry, entry.issued)
        while entry.waiting or loop.time() - entry.last_used < UNUSED_S:
            try:
                issued, root = await self._issue(key)
                await _until_valid(issued)
            except ConsulError as error:
                if entry.issued is not None:
                    self.on_renewal("failed")
                if entry.issued is None or not is_valid_now(entry.issued):
                    raise
                renewal.failed(error)
                await self._check_token(key)
                await asyncio.sleep(backoff.next_delay())
                continue
            backoff.reset()
            renewal.succeeded()
            if entry.issued is not None:
                self.on_renewal("success")
            life = issued.valid_before - issued.valid_after
            fraction = self._random.uniform(*_RENEW_FRACTION)
            entry.issued, entry.root = issued, root
            entry.due = issued.valid_after + int(life * fraction)
            for waiting in entry.waiting:
                succeed(waiting, None)
            await self._until_due(entry, issued)

    async def _check_token(self, key: LeafKey) -> None:
        """Check that a certificate's ACL token still exists and has ``service:write``.

        Raise ``PermissionDeniedError`` otherwise.
        """
        try:
            await self._authorize(key)
        except AclNotFoundError, LeafDeniedError:
            raise
        except ConsulError as error:  # An outage says nothing about the token.
            _log.debug('cannot resolve a token: service=%s error="%s"', key[0], error)

    async def _issue(self, key: LeafKey) -> tuple[IssuedCert, str]:
        """Request a new leaf certificate from the CA.

        Return the certificate, which includes its private key, and the ID of the active
        CA root.
        """
        roots = await self._roots[key.datacenter].get()
        name = ServiceName(
            trust_domain=roots.trust_domain,
            datacenter=key.datacenter,
            service=key.service,
        )
        if key.is_mesh_gateway:
            name = MeshGatewayName(
                trust_domain=roots.trust_domain, datacenter=key.datacenter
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

    async def _until_due(self, entry: _CacheEntry, issued: IssuedCert) -> None:
        """Wait until a leaf certificate must be renewed.

        A renewal is due once most of the certificate's lifetime has passed, or when the
        ID of the active CA root has changed.
        """
        key, root, due = entry.key, entry.root, entry.due
        roots = self._roots[key.datacenter]
        while True:
            # Wait at least once, because a fast clock can make every certificate due.
            left_s = (due - time.time_ns()) / SECOND
            wait_s = left_s if 0 < left_s < CHECK_S else CHECK_S
            if await roots.wait_for_rotation(root, wait_s):
                await asyncio.sleep(self._random.uniform(0, SPREAD_S))
                return
            await self._check_token(key)
            if not issued.valid_after <= time.time_ns() < due:
                return


async def _until_valid(issued: IssuedCert) -> None:
    """Wait until a new certificate's validity period starts.

    This is needed if the CA's clock is slightly ahead of the agent's clock. Raise
    ``ConsulError`` if the certificate has expired or starts too far in the future.
    """
    early = issued.valid_after - time.time_ns()
    if 0 < early <= _SKEW_MAX:
        _log.warning("the CA's clock is ahead: wait_s=%d", early // SECOND + 1)
        await asyncio.sleep(early / SECOND + 1)
    if not is_valid_now(issued):
        state = "not valid yet" if early > 0 else "already expired"
        raise ConsulError(
            f"the new leaf certificate is {state} by this agent's clock: synchronize "
            "the clocks of the agent and the servers"
        )


def _make_request(uri: str, dns_names: tuple[str, ...]) -> tuple[str, str]:
    """Generate a private key and a CSR; this blocks, so it runs in a thread."""
    from pyconsul.mesh import certificates
    from pyconsul.mesh.settings import Settings

    private_key = certificates.make_key(Settings())
    return private_key, certificates.make_request(private_key, uri, dns_names)
