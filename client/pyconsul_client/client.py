"""``Client``, the entry point to the typed API, locks and the service mesh."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Mapping
from functools import cached_property
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

import msgspec

from .alarms import Alarms
from .arguments import payload, seconds
from .caller import CLIENT_TIMEOUT, Caller, decode
from .errors import ArgumentError, OptionsError
from .http.responses import REQUEST_TIMEOUT, error_of
from .locks import CLOCK_CHECK_S, Lock, LockRules, Waiters, lead, now
from .options import Options, resolve
from .transport import HttpTransport, Transport

if TYPE_CHECKING:
    from types import TracebackType

    from .api.acl import ACLApi
    from .api.agent import AgentApi
    from .api.catalog import CatalogApi
    from .api.changes import ChangesApi
    from .api.config import ConfigApi
    from .api.event import EventApi
    from .api.health import HealthApi
    from .api.kv import KVApi
    from .api.override import OverrideApi
    from .api.peering import PeeringApi
    from .api.query import PreparedQueryApi
    from .api.session import SessionApi
    from .api.status import StatusApi
    from .api.txn import TxnApi
    from .lock_keys import Claim
    from .mesh.connect import Connect
    from .queries import Queries
    from .records import KVPair
    from .registration import Registration


class Client:
    """An asynchronous client for one Consul agent; use it with ``async with``.

    Settings that are not passed are read from the environment (``CONSUL_HTTP_ADDR``,
    ``CONSUL_HTTP_TOKEN`` and so on). If ``options`` is passed, it replaces both the
    connection arguments and the environment. ``service`` is the identity that
    ``connect`` uses in the service mesh.

    ``address`` is ``host:port``, an ``http://`` or ``https://`` URL, or a ``unix://``
    path. ``token_file`` is reread when it changes. ``ca_file``, ``client_cert`` and
    ``client_key`` are PEM files, and ``server_name`` is the name to verify.

    Calls raise ApiError for an error response and TransportError if no response
    arrives within ``timeout`` seconds. The first call opens a connection, which belongs
    to its event loop.
    """

    def __init__(
        self,
        address: str = "",
        token: str = "",
        datacenter: str = "",
        *,
        token_file: str | os.PathLike[str] = "",
        ca_file: str | os.PathLike[str] = "",
        client_cert: str | os.PathLike[str] = "",
        client_key: str | os.PathLike[str] = "",
        server_name: str = "",
        timeout: float = REQUEST_TIMEOUT,
        service: str = "",
        options: Options | None = None,
        transport: Transport | None = None,
        environ: Mapping[str, str] | None = None,
    ) -> None:
        if options is None:
            options = resolve(
                environ,
                address=address,
                token=token,
                datacenter=datacenter,
                token_file=os.fspath(token_file),
                ca_file=os.fspath(ca_file),
                client_cert=os.fspath(client_cert),
                client_key=os.fspath(client_key),
                server_name=server_name,
            )
            if (
                ca_file or client_cert or client_key or server_name
            ) and not options.tls:
                raise OptionsError(
                    f"the TLS arguments need an https:// address, not {options.url}"
                )
        self.options = options
        self.transport: Transport = transport or HttpTransport(self.options)
        self._datacenter = options.datacenter
        self._caller = Caller(self.transport, self.options, seconds("timeout", timeout))
        self._service = service
        self._alarms = Alarms(now, CLOCK_CHECK_S)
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

    # These groups are imported on first use, so that the tools start quickly.

    @cached_property
    def queries(self) -> Queries:
        """Builds the queries that a ``Views`` can watch."""
        from .queries import Queries

        return Queries(self._datacenter, strict=True)

    @cached_property
    def kv(self) -> KVApi:
        """The calls for the KV store."""
        from .api.kv import KVApi

        return KVApi(self._caller)

    @cached_property
    def catalog(self) -> CatalogApi:
        """The calls for the catalog."""
        from .api.catalog import CatalogApi

        return CatalogApi(self._caller)

    @cached_property
    def health(self) -> HealthApi:
        """The calls for health checks."""
        from .api.health import HealthApi

        return HealthApi(self._caller)

    @cached_property
    def session(self) -> SessionApi:
        """The calls for sessions."""
        from .api.session import SessionApi

        return SessionApi(self._caller)

    @cached_property
    def agent(self) -> AgentApi:
        """The calls for the local agent."""
        from .api.agent import AgentApi

        return AgentApi(self._caller)

    @cached_property
    def event(self) -> EventApi:
        """The calls for user events."""
        from .api.event import EventApi

        return EventApi(self._caller)

    @cached_property
    def txn(self) -> TxnApi:
        """The calls for transactions."""
        from .api.txn import TxnApi

        return TxnApi(self._caller)

    @cached_property
    def override(self) -> OverrideApi:
        """The calls for overrides."""
        from .api.override import OverrideApi

        return OverrideApi(self._caller)

    @cached_property
    def peering(self) -> PeeringApi:
        """The calls for cluster peering."""
        from .api.peering import PeeringApi

        return PeeringApi(self._caller)

    @cached_property
    def changes(self) -> ChangesApi:
        """The calls for the change history."""
        from .api.changes import ChangesApi

        return ChangesApi(self._caller)

    @cached_property
    def status(self) -> StatusApi:
        """The calls for the Raft status."""
        from .api.status import StatusApi

        return StatusApi(self._caller)

    @cached_property
    def acl(self) -> ACLApi:
        """The calls for ACLs."""
        from .api.acl import ACLApi

        return ACLApi(self._caller)

    @cached_property
    def config(self) -> ConfigApi:
        """The calls for config entries."""
        from .api.config import ConfigApi

        return ConfigApi(self._caller)

    @cached_property
    def prepared_query(self) -> PreparedQueryApi:
        """The calls for prepared queries."""
        from .api.query import PreparedQueryApi

        return PreparedQueryApi(self._caller)

    @property
    def connect(self) -> Connect:
        """The service mesh API, as in ``async with client.connect.dial("db")``."""
        if self._connect is None:
            from .mesh.connect import Connect

            self._connect = Connect(self, self._service)
        return self._connect

    async def request(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        params: Mapping[str, str | list[str]] | None = None,
        timeout: float = CLIENT_TIMEOUT,  # noqa: ASYNC109
    ) -> Any:
        """Call any other endpoint, such as ``/v1/operator/raft/configuration``.

        ``path`` is not percent-encoded. ``body`` is sent as JSON unless it is bytes or
        a string. A JSON response is decoded, and any other is returned as bytes.
        """
        if not method.isalpha() or not path.startswith("/v1/") or "?" in path:
            raise ArgumentError(
                f"invalid request {method!r} {path!r}: the path must begin with /v1/, "
                "and its query belongs in params"
            )
        if not (body is None or isinstance(body, bytes | bytearray | str)):
            body = msgspec.json.encode(body)
        pairs = [
            (name, value)
            for name, values in (params or {}).items()
            for value in (values if isinstance(values, list) else [values])
        ]
        dc = dict(pairs).get("dc", "")
        pairs = [pair for pair in pairs if pair[0] != "dc"]
        response = await self._caller.send(
            method.upper(),
            path,
            pairs,
            body=payload("body", body),
            dc=dc,
            within=timeout,
        )
        if response.status not in (200, 204):
            raise error_of(response)
        if response.body and "json" in response.headers.get("content-type", ""):
            return decode(msgspec.json.Decoder(), response)
        return response.body

    def registration(
        self,
        definition: Mapping[str, Any],
        *,
        ttl: float | None = 15.0,
        drain: float | None = None,
        required: bool = True,
    ) -> Registration:
        """Return a context manager that keeps a service registered with the agent.

        ``definition`` is the same as for ``agent.register_service``. The service is
        registered again within five seconds if the agent loses it or the token changes.

        A heartbeat check fails ``ttl`` seconds after this process dies, and the agent
        deregisters the service ten minutes later. ``ttl=None`` omits that check.

        With ``drain``, SIGTERM deregisters the service, and reaches the server's own
        handler that many seconds later. With ``required=False``, a failure to register
        is logged and retried instead of raised.
        """
        from .registration import Registration

        return Registration(self, definition, ttl, drain=drain, required=required)

    def lock(
        self,
        key: str,
        value: bytes | str = b"",
        *,
        name: str = "",
        timeout: float | None = None,
        rules: LockRules | None = None,
    ) -> Lock:
        """Return an exclusive lock on ``key``; acquire it with ``async with``.

        ``value`` is stored in the key, so that other clients can identify the holder.
        ``name`` is the session name. ``timeout`` is the time to wait in seconds:
        ``None`` waits indefinitely, and 0 tries only once. The timeout never cancels
        the first attempt.

        To share a lock with ``consul lock PREFIX``, use the key ``PREFIX/.lock``.
        """
        from .lock_keys import Mutex

        claim = Mutex(self.kv, key, payload("value", value))
        return self._new_lock(claim, (key, 0), name, timeout, rules)

    def semaphore(
        self,
        prefix: str,
        limit: int,
        value: bytes | str = b"",
        *,
        name: str = "",
        timeout: float | None = None,
        rules: LockRules | None = None,
    ) -> Lock:
        """Return a semaphore with ``limit`` slots; acquire a slot with ``async with``.

        All contenders must use the same ``limit``. The keys under ``prefix`` are
        compatible with ``consul lock -n``. The other parameters are the same as for
        ``lock``.
        """
        from .lock_keys import Semaphore

        claim = Semaphore(self.kv, prefix, limit, payload("value", value))
        return self._new_lock(claim, (prefix, limit), name, timeout, rules)

    def _new_lock(
        self,
        claim: Claim,
        queue: tuple[str, int],
        name: str,
        timeout: float | None,
        rules: LockRules | None,
    ) -> Lock:
        return Lock(
            self.session,
            claim,
            name=name,
            timeout=timeout,
            rules=rules,
            waiters=self._waiters.setdefault(queue, Waiters()),
            alarms=self._alarms,
        )

    async def lead[T](
        self,
        key: str,
        work: Callable[[Lock], Awaitable[T]],
        value: bytes | str = b"",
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
        from .lock_keys import holder

        return await holder(self.kv, key)
