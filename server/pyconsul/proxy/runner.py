"""The running proxy, which opens and closes listeners as its configuration changes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, cast

from pyconsul.lib.operations.tools import ToolOperations
from pyconsul.proxy.config import (
    LOOPBACK,
    Plan,
    PlanError,
    PublicListener,
    UpstreamListener,
    plan_from_registration,
)
from pyconsul.proxy.listeners import Credentials, Port, PublicPort, UpstreamPort
from pyconsul.proxy.metrics import PREFIX, Counts
from pyconsul.types.errors import format_os_error
from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError
from pyconsul_client.mesh.authorizer import IntentionAuthorizer
from pyconsul_client.mesh.identity import Identity
from pyconsul_client.mesh.names import ServiceName, parse_spiffe_uri
from pyconsul_client.mesh.peers import PeerTrust
from pyconsul_client.mesh.shared_queries import SharedQueries
from pyconsul_client.mesh.upstream import Upstream
from pyconsul_client.queries import Query
from pyconsul_support.formats.host_port import join_host_port
from pyconsul_support.runtime.prometheus import Metric

_log = logging.getLogger("proxy")
_RETRY_S = 5.0


class Proxy:
    """The built-in proxy, which keeps its listeners in line with its configuration.

    Open connections survive configuration changes.
    """

    def __init__(self, client: Client) -> None:
        self.counts = Counts()
        self._client = client
        self.operations = ToolOperations(_log)
        self._loading = self.operations.single("load-config", "not ready")
        self._watches = self.operations.group("watch", "Watch errored", "path")
        self._listeners = self.operations.group(
            "listen", "listener stopped with error", "listener"
        )
        self._queries = SharedQueries(
            client,
            lambda path, error, _: self._watches.failed(path, error),
            lambda query: self._watches.succeeded(query.path),
        )
        self._plans: asyncio.Queue[Plan] = asyncio.Queue()
        self._plan: Plan | None = None
        self._credentials: Credentials | None = None
        self._public: dict[str, PublicPort] = {}
        self._upstreams: dict[str, UpstreamPort] = {}
        self._query: Query | None = None

    async def run(self, plan: Plan | str) -> None:
        """Run the proxy until cancelled.

        ``plan`` is either a fixed configuration or the ID of a proxy service, whose
        registration is then watched for the configuration.
        """
        await self._queries.start()
        try:
            if isinstance(plan, str):
                self._query = Query(f"/v1/agent/service/{plan}")
                self._queries.follow(self._query, self._registered)
            else:
                self._plans.put_nowait(plan)
            while True:
                await self._apply_with_retry(await self._plans.get())
        finally:
            for port in (*self._public.values(), *self._upstreams.values()):
                port.close()
            await self._queries.stop()

    def _registered(self) -> None:
        assert self._query is not None
        service = cast("Mapping[str, Any]", self._queries.data(self._query))
        try:
            self._plans.put_nowait(plan_from_registration(service))
        except PlanError as error:
            _log.error(
                'new config rejected, keeping the previous one: error="%s"', error
            )

    def metrics(self) -> Iterator[Metric]:
        """Yield the samples for ``/metrics``."""
        yield from self.counts.metrics()
        yield from self.operations.metrics(PREFIX)

    async def _apply_with_retry(self, plan: Plan) -> None:
        """Apply a proxy configuration, retrying after failures.

        Retrying stops once all listeners are open or a newer configuration arrives.
        """
        _log.debug("got new config")
        is_first = self._plan is None
        self._listeners.forget()
        while self._plans.empty():
            is_done = False
            with self._loading.attempt(ClientError):
                is_done = await self._apply(plan)
            if is_done:
                self._plan = plan
                if is_first:
                    _log.info("Proxy loaded config and ready to serve")
                return
            await asyncio.wait([asyncio.ensure_future(asyncio.sleep(_RETRY_S))])

    async def _apply(self, plan: Plan) -> bool:
        """Open and close the proxy's listeners to match the configuration ``plan``.

        Return whether all the listeners in ``plan`` are open.
        """
        credentials = await self._load_credentials(plan.service)
        is_done = await self._listen(plan.public, credentials)
        wanted = {upstream_plan.place for upstream_plan in plan.upstreams}
        for place in set(self._upstreams) - wanted:
            _log.info("Closing listener: listener=%s", place)
            port = self._upstreams.pop(place)
            port.close()
            port.upstream.stop()
        for upstream_plan in plan.upstreams:
            is_done &= await self._listen_upstream(upstream_plan, credentials)
        return is_done

    async def _listen(
        self, plan: PublicListener | None, credentials: Credentials
    ) -> bool:
        """Open and close the public mTLS listeners to match the settings ``plan``.

        Return whether all the listeners that ``plan`` requires are open.
        """
        places: dict[str, str] = {}
        if plan is not None:
            # The agent checks a sidecar that has no address on the loopback address.
            hosts = (plan.host,) if plan.host else (await self._own_address(), LOOPBACK)
            places = {join_host_port(host, plan.port): host for host in hosts}
        for place in self._public.keys() - places.keys():
            self._public.pop(place).close()
        for place, host in places.items():
            assert plan is not None
            if place in self._public:
                self._public[place].plan = plan
                continue
            make = partial(PublicPort, host, plan, credentials, self.counts)
            opened = self._try_open("public listener", place, make)
            if opened is not None:
                self._public[place] = opened
        return self._public.keys() == places.keys()

    async def _listen_upstream(
        self, plan: UpstreamListener, credentials: Credentials
    ) -> bool:
        """Open or update the listener for the upstream that ``plan`` describes.

        Return whether the listener is open.
        """
        known = self._upstreams.get(plan.place)
        if known is not None and known.plan == plan:
            return True
        name = parse_spiffe_uri(credentials.identity.uri)
        assert isinstance(name, ServiceName)
        upstream = Upstream(
            self._queries,
            plan.service,
            name.datacenter,
            plan.datacenter,
            is_query=plan.is_query,
            gateways=plan.gateways,
            peer=plan.peer,
            trust=credentials.all_peers,
        )
        if known is not None:
            await upstream.start()
            known.upstream.stop()
            known.plan, known.upstream = plan, upstream
            return True
        opened = self._try_open(
            f"{plan.place}->{plan.target}",
            plan.place,
            lambda: UpstreamPort(plan, credentials, upstream, self.counts),
        )
        if opened is None:
            return False
        self._upstreams[plan.place] = opened
        await upstream.start()
        return True

    def _try_open[P: Port](
        self, name: str, place: str, open_it: Callable[[], P]
    ) -> P | None:
        _log.info('Starting listener: listener="%s" bind_addr=%s', name, place)
        try:
            port = open_it()
        except OSError as error:
            self._listeners.failed(place, format_os_error(error))
            return None
        self._listeners.succeeded(place)
        return port

    async def _load_credentials(self, service: str) -> Credentials:
        if self._credentials is None or self._credentials.identity.service != service:
            identity = Identity(self._queries, service)
            await identity.start()
            callers = PeerTrust(self._queries, identity)
            authorizer = IntentionAuthorizer(
                self._client, self._queries, service, identity, callers
            )
            await authorizer.start()
            self._credentials = Credentials(
                identity,
                authorizer,
                callers=callers,
                all_peers=PeerTrust(self._queries, identity, all_peers=True),
            )
            identity.on_change.append(self._renewed)
            _log.info("Parsed TLS identity: uri=%s", identity.uri)
        return self._credentials

    def _renewed(self) -> None:
        self.counts.renewals += 1
        _log.info(
            "leaf certificate or CA roots changed; new connections use the new ones"
        )

    async def _own_address(self) -> str:
        """Return the agent's advertise address, for a proxy without its own address.

        The address is first looked up through ``/v1/agent/checks`` and
        ``/v1/agent/members``, because a service token might not be allowed to read
        ``/v1/agent/self``.
        """
        agent = self._client.agent
        try:
            here = {check.node for check in (await agent.checks()).values()}
            for peer in await agent.members():
                if peer.get("Name") in here and peer.get("Addr"):
                    return str(peer["Addr"])
            info = await agent.self()
        except ClientError as error:
            _log.warning(
                "listening on loopback only: cannot read the address of the agent; "
                'set an address in the proxy registration. error="%s"',
                error,
            )
            return LOOPBACK
        member = cast("dict[str, Any]", info.get("Member") or {})
        return str(member.get("Addr") or LOOPBACK)
