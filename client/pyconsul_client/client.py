"""``Client``, the entry point to the typed API, locks and the service mesh."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, TypeVar
from weakref import WeakValueDictionary

from .api.agent import AgentApi
from .api.catalog import CatalogApi
from .api.changes import ChangesApi
from .api.event import EventApi
from .api.health import HealthApi
from .api.kv import KVApi
from .api.peering import PeeringApi
from .api.session import SessionApi
from .api.status import StatusApi
from .api.txn import TxnApi
from .caller import Caller
from .lock_keys import Mutex, Semaphore, holder
from .locks import Lock, LockRules, Waiters, lead
from .options import Options, resolve
from .queries import Queries
from .transport import HttpTransport, Transport

if TYPE_CHECKING:
    from types import TracebackType

    from .mesh.connect import Connect
    from .records import KVPair

T = TypeVar("T")


class Client:
    """An asynchronous client for one Consul agent; use it with ``async with``.

    Settings that are not passed are read from the environment (``CONSUL_HTTP_ADDR``,
    ``CONSUL_HTTP_TOKEN`` and so on). If ``options`` is passed, it replaces both the
    connection arguments and the environment. ``service`` is the identity that
    ``connect`` uses in the service mesh.

    The API is grouped into ``kv``, ``catalog``, ``health``, ``session``, ``agent``,
    ``event``, ``txn``, ``peering``, ``changes`` and ``status``. Calls raise ApiError
    for an error response and TransportError if no response arrives. The first call
    opens the connection.
    """

    def __init__(
        self,
        address: str = "",
        token: str = "",
        datacenter: str = "",
        *,
        service: str = "",
        options: Options | None = None,
        transport: Transport | None = None,
        environ: Mapping[str, str] | None = None,
    ) -> None:
        self.options = options or resolve(
            environ, address=address, token=token, datacenter=datacenter
        )
        self.transport: Transport = transport or HttpTransport(self.options)
        self.queries = Queries(self.options.datacenter)
        """Builds the queries that a ``Views`` can watch."""
        caller = Caller(self.transport, self.options)
        self.kv = KVApi(caller)
        self.catalog = CatalogApi(caller)
        self.health = HealthApi(caller)
        self.session = SessionApi(caller)
        self.agent = AgentApi(caller)
        self.event = EventApi(caller)
        self.txn = TxnApi(caller)
        self.peering = PeeringApi(caller)
        self.changes = ChangesApi(caller)
        self.status = StatusApi(caller)
        self._service = service
        self._waiters = WeakValueDictionary[tuple[str, int], Waiters]()
        self._connect: Connect | None = None

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close all connections. The client reconnects if it is used again."""
        if self._connect is not None:
            await self._connect.aclose()
        await self.transport.aclose()

    @property
    def connect(self) -> Connect:
        """The service mesh API, as in ``async with client.connect.dial("db")``."""
        if self._connect is None:
            from .mesh.connect import Connect

            self._connect = Connect(self, self._service)
        return self._connect

    def lock(
        self,
        key: str,
        value: bytes = b"",
        *,
        name: str = "",
        timeout: float | None = None,
        rules: LockRules | None = None,
    ) -> Lock:
        """Return an exclusive lock on ``key``; acquire it with ``async with``.

        ``value`` is stored in the key, so that other clients can identify the holder.
        ``name`` is the session name. ``timeout`` is the time to wait in seconds:
        ``None`` waits indefinitely, and 0 tries only once.

        To share a lock with ``consul lock PREFIX``, use the key ``PREFIX/.lock``.
        """
        claim = Mutex(self.kv, key, value)
        waiters = self._waiters.setdefault((key, 0), Waiters())
        return Lock(
            self.session,
            claim,
            name=name,
            timeout=timeout,
            rules=rules,
            waiters=waiters,
        )

    def semaphore(
        self,
        prefix: str,
        limit: int,
        value: bytes = b"",
        *,
        name: str = "",
        timeout: float | None = None,
        rules: LockRules | None = None,
    ) -> Lock:
        """Return a semaphore with ``limit`` slots; acquire a slot with ``async with``.

        All contenders must use the same ``limit``. The keys under ``prefix`` are
        compatible with ``consul lock -n``. The other parameters are the same as for
        :meth:`lock`.
        """
        claim = Semaphore(self.kv, prefix, limit, value)
        waiters = self._waiters.setdefault((prefix, limit), Waiters())
        return Lock(
            self.session,
            claim,
            name=name,
            timeout=timeout,
            rules=rules,
            waiters=waiters,
        )

    async def lead(
        self,
        key: str,
        work: Callable[[Lock], Awaitable[T]],
        value: bytes = b"",
        *,
        name: str = "",
        rules: LockRules | None = None,
    ) -> T:
        """Compete in a leader election on ``key``, and run ``work`` while this client
        leads.

        ``work`` is an async function that receives the held ``Lock``. It is cancelled
        if leadership is lost, and called again when leadership is regained. When it
        returns, this method releases the lock and returns its result.
        """
        return await lead(lambda: self.lock(key, value, name=name, rules=rules), work)

    async def leader(self, key: str) -> KVPair | None:
        """Return the leader's KV entry at ``key``, or ``None`` if no leader exists."""
        return await holder(self.kv, key)
