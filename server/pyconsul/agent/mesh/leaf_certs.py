"""Certificates that services of this agent ask for, kept and renewed in time.

The private key is made here and never leaves, but to who may write the service. A
certificate is renewed after two thirds of its time or more, and soon after another
root has become the active one: each after a random delay, so that a cluster's
agents do not all ask at once.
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

from pyconsul.agent.mesh.ca_roots import RootsFollower
from pyconsul.lib.futures import fail, succeed
from pyconsul.mesh.names import ServiceName, SpiffeError, read_name
from pyconsul.types.durations import MINUTE, SECOND
from pyconsul.types.errors import ConsulError, TooManyRequestsError
from pyconsul.types.mesh import CASignRequest, IssuedCert
from pyconsul.types.messages import Caller
from pyconsul_client.limits import Limit

_log = logging.getLogger("agent.leaf-certs")
KEPT_MAX = Limit(8192, "leaf_certificates")
"""Certificates of services that an agent keeps; further services get a 429."""
WAIT = 10 * MINUTE
"""How long a blocking query without `wait` waits."""
UNUSED_S = 3 * 24 * 3600.0
"""A certificate that nobody has asked for since is not renewed again."""
SPREAD_S = 20.0
"""The longest delay after another root; the old one is still trusted meanwhile."""
_RETRY_S, _RETRY_S_MAX = 1.0, 300.0
_RENEWED = (0.66, 0.9)
"""The part of its time after which a certificate is renewed, at random."""
_LOOK_S = 3600.0
"""How often the clock is looked at: it may be set, and machines sleep."""


class LeafKey(NamedTuple):
    """For whom a certificate is kept: rights may differ by token."""

    service: str
    datacenter: str
    token: str
    dns_names: tuple[str, ...] = ()
    """Further names, of gateways whose clients know them by DNS."""


@dataclass(slots=True, eq=False)
class _Kept:
    key: LeafKey
    asked_at: float
    issued: IssuedCert | None = None
    waiting: set[Future[None]] = field(default_factory=set[Future[None]])
    task: Task[None] | None = None


class LeafCertCache:
    """Every certificate has a task, which ends when nobody asks for it any more."""

    def __init__(self, caller: Caller, random: Random | None = None) -> None:
        self._caller = caller
        self._random = random or Random()
        self._kept: dict[LeafKey, _Kept] = {}
        self._roots: dict[str, RootsFollower] = {}

    async def get(self, key: LeafKey, min_index: int = 0, wait: int = 0) -> IssuedCert:
        """Return the certificate of a service, a later one than ``min_index``.

        After ``wait`` nanoseconds it is the same. Raises ``ConsulError``.
        """
        loop = asyncio.get_running_loop()
        kept = self._kept.get(key)
        if kept is None:
            if KEPT_MAX.is_full(len(self._kept)):
                raise TooManyRequestsError("this agent keeps too many certificates")
            kept = self._kept[key] = _Kept(key, loop.time())
            kept.task = loop.create_task(self._keep(kept))
            kept.task.add_done_callback(partial(self._forget, kept))
        kept.asked_at = loop.time()
        until = loop.time() + (wait or WAIT) / SECOND
        while kept.issued is None or kept.issued.modify_index <= min_index:
            changed: Future[None] = loop.create_future()
            kept.waiting.add(changed)
            try:
                async with asyncio.timeout_at(until):
                    await changed
            except TimeoutError:
                if kept.issued is None:
                    raise ConsulError(
                        "the certificate was not signed in time"
                    ) from None
                break
            finally:
                kept.waiting.discard(changed)
        return kept.issued

    def stop(self) -> None:
        """End all tasks; who waits is told."""
        for kept in self._kept.values():
            if kept.task is not None:
                kept.task.cancel()
        for roots in self._roots.values():
            roots.stop()

    def _forget(self, kept: _Kept, task: Task[None]) -> None:
        """Keep a certificate no more, whatever has ended its task."""
        del self._kept[kept.key]
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, ConsulError):
            _log.error("failed: service=%s", kept.key.service, exc_info=error)
        for waiting in kept.waiting:
            fail(waiting, error or ConsulError("the agent stops"))

    # -- one certificate

    async def _keep(self, kept: _Kept) -> None:
        """Have a certificate signed, and again whenever it is time.

        Raises ``ConsulError`` if there is none to begin with.
        """
        loop = asyncio.get_running_loop()
        key, pause_s = kept.key, _RETRY_S
        while loop.time() - kept.asked_at < UNUSED_S:
            try:
                kept.issued, root = await self._issue(key)
            except ConsulError as error:
                if kept.issued is None:
                    raise
                _log.warning('failed to renew: service=%s error="%s"', key[0], error)
                await asyncio.sleep(self._random.uniform(pause_s / 2, pause_s))
                pause_s = min(2 * pause_s, _RETRY_S_MAX)
                continue
            pause_s = _RETRY_S
            for waiting in kept.waiting:
                succeed(waiting, None)
            await self._until_due(key.datacenter, kept.issued, root)

    async def _issue(self, key: LeafKey) -> tuple[IssuedCert, str]:
        """Return a new certificate, with its key, and the id of the root."""
        roots = await self._roots_of(key.datacenter).ask()
        name = ServiceName(
            trust_domain=roots.trust_domain,
            datacenter=key.datacenter,
            service=key.service,
        )
        try:
            read_name(name.uri)
        except SpiffeError as error:
            raise ConsulError(str(error)) from None
        private_key, csr = await asyncio.to_thread(
            _make_request, name.uri, key.dns_names
        )
        args = CASignRequest(csr=csr, datacenter=key.datacenter, token=key.token)
        reply = self._caller.call("ConnectCA.Sign", args)
        issued = (await reply if isinstance(reply, Future) else reply).value
        return replace(issued, private_key_pem=private_key), roots.active_root_id

    async def _until_due(self, datacenter: str, issued: IssuedCert, root: str) -> None:
        """Wait until a certificate has to be replaced, by its time or its root."""
        life = issued.valid_before - issued.valid_after
        due = issued.valid_after + int(life * self._random.uniform(*_RENEWED))
        roots = self._roots_of(datacenter)
        while (left_s := (due - time.time_ns()) / SECOND) > 0:
            if await roots.other_than(root, min(left_s, _LOOK_S)):
                await asyncio.sleep(self._random.uniform(0, SPREAD_S))
                return

    def _roots_of(self, datacenter: str) -> RootsFollower:
        found = self._roots.get(datacenter)
        if found is None:
            found = RootsFollower(self._caller, datacenter, self._random)
            self._roots[datacenter] = found
        return found


def _make_request(uri: str, dns_names: tuple[str, ...]) -> tuple[str, str]:
    """Return a private key and the request for its certificate; in a thread."""
    from pyconsul.mesh import certificates
    from pyconsul.mesh.settings import Settings

    private_key = certificates.make_key(Settings())
    return private_key, certificates.make_request(private_key, uri, dns_names)
