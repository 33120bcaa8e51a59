"""A proxy at work: its plan, which may change, and the ports that follow from it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, TypeVar, cast

from pyconsul.proxy.config import (
    LOOPBACK,
    Plan,
    PlanError,
    Public,
    UpstreamListener,
    of_registration,
)
from pyconsul.proxy.listeners import Port, PublicPort, UpstreamPort
from pyconsul.proxy.metrics import Counts
from pyconsul.types.errors import os_reason
from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError
from pyconsul_client.formats.host_port import join_host_port
from pyconsul_client.mesh.authorizer import IntentionAuthorizer
from pyconsul_client.mesh.identity import Identity
from pyconsul_client.mesh.names import ServiceName, read_name
from pyconsul_client.mesh.shared_queries import SharedQueries
from pyconsul_client.mesh.upstream import Upstream
from pyconsul_client.queries import Query

_log = logging.getLogger("proxy")
_RETRY_S = 5.0
P = TypeVar("P", bound=Port)


class Proxy:
    """Does what the newest plan says; connections outlive changes of it."""

    def __init__(self, client: Client) -> None:
        self.counts = Counts()
        self._client = client
        self._followed = SharedQueries(client, self._failed)
        self._plans: asyncio.Queue[Plan] = asyncio.Queue()
        self._plan: Plan | None = None
        self._identity: Identity | None = None
        self._guard: IntentionAuthorizer | None = None
        self._public: dict[str, PublicPort] = {}
        self._upstreams: dict[str, UpstreamPort] = {}
        self._query: Query | None = None

    async def run(self, plan: Plan | str) -> None:
        """Work until cancelled: by a plan, or as the agent knows a service id."""
        await self._followed.start()
        try:
            if isinstance(plan, str):
                self._query = Query(f"/v1/agent/service/{plan}")
                self._followed.follow(self._query, self._registered)
            else:
                self._plans.put_nowait(plan)
            while True:
                await self._keep(await self._plans.get())
        finally:
            for port in (*self._public.values(), *self._upstreams.values()):
                port.close()
            await self._followed.stop()

    def _registered(self) -> None:
        assert self._query is not None
        found = cast("Mapping[str, Any]", self._followed.data(self._query))
        try:
            self._plans.put_nowait(of_registration(found))
        except PlanError as error:
            _log.error('new config refused, the old one stays: error="%s"', error)

    def _failed(self, path: str, error: ClientError, again_s: float) -> None:
        _log.error(
            'Watch errored: path=%s error="%s" retry=%.1fs', path, error, again_s
        )

    async def _keep(self, plan: Plan) -> None:
        """Follow a plan, and try again what has failed until another one comes."""
        _log.debug("got new config")
        is_first = self._plan is None
        while self._plans.empty():
            try:
                is_done = await self._follow(plan)
            except ClientError as error:
                _log.error('not ready: error="%s" retry=%.0fs', error, _RETRY_S)
                is_done = False
            if is_done:
                self._plan = plan
                if is_first:
                    _log.info("Proxy loaded config and ready to serve")
                return
            await asyncio.wait([asyncio.ensure_future(asyncio.sleep(_RETRY_S))])

    async def _follow(self, plan: Plan) -> bool:
        """Have the ports that a plan wants; tell whether all could be opened."""
        identity, guard = await self._who(plan.service)
        is_done = await self._listen(plan.public, identity, guard)
        wanted = {entrance.place for entrance in plan.entrances}
        for place in set(self._upstreams) - wanted:
            _log.info("Closing listener: listener=%s", place)
            port = self._upstreams.pop(place)
            port.close()
            port.upstream.stop()
        for entrance in plan.entrances:
            is_done &= await self._enter(entrance, identity)
        return is_done

    async def _listen(
        self, plan: Public | None, identity: Identity, guard: IntentionAuthorizer
    ) -> bool:
        """Have the ports for others; those that are open stay so."""
        places: dict[str, str] = {}
        if plan is not None:
            # The agent's check of a sidecar without an address looks for it here.
            hosts = (plan.host,) if plan.host else (await self._own_address(), LOOPBACK)
            places = {join_host_port(host, plan.port): host for host in hosts}
        for place in self._public.keys() - places.keys():
            self._public.pop(place).close()
        for place, host in places.items():
            assert plan is not None
            if place in self._public:
                self._public[place].plan = plan
                continue
            make = partial(PublicPort, host, plan, identity, guard, self.counts)
            opened = self._opened("public listener", place, make)
            if opened is not None:
                self._public[place] = opened
        return self._public.keys() == places.keys()

    async def _enter(self, plan: UpstreamListener, identity: Identity) -> bool:
        """Have a port that leads to an upstream; one that is open stays so."""
        known = self._upstreams.get(plan.place)
        if known is not None and known.plan == plan:
            return True
        name = read_name(identity.uri)
        assert isinstance(name, ServiceName)
        upstream = Upstream(
            self._followed,
            plan.service,
            name.datacenter,
            plan.datacenter,
            is_query=plan.is_query,
            gateways=plan.gateways,
        )
        if known is not None:
            await upstream.start()
            known.upstream.stop()
            known.plan, known.upstream = plan, upstream
            return True
        opened = self._opened(
            f"{plan.place}->{plan.target}",
            plan.place,
            lambda: UpstreamPort(plan, identity, upstream, self.counts),
        )
        if opened is None:
            return False
        self._upstreams[plan.place] = opened
        await upstream.start()
        return True

    def _opened(self, name: str, place: str, open_it: Callable[[], P]) -> P | None:
        _log.info('Starting listener: listener="%s" bind_addr=%s', name, place)
        try:
            return open_it()
        except OSError as error:
            reason = os_reason(error)
            _log.error('listener stopped with error: "%s" error="%s"', name, reason)
            return None

    async def _who(self, service: str) -> tuple[Identity, IntentionAuthorizer]:
        if self._identity is None or self._identity.service != service:
            identity = Identity(self._followed, service)
            await identity.start()
            guard = IntentionAuthorizer(self._client, self._followed, service)
            await guard.start()
            self._identity, self._guard = identity, guard
            identity.on_change.append(self._renewed)
            _log.info("Parsed TLS identity: uri=%s", identity.uri)
        assert self._guard is not None
        return self._identity, self._guard

    def _renewed(self) -> None:
        self.counts.renewals += 1
        _log.info("another certificate or root: new connections use it")

    async def _own_address(self) -> str:
        """Return where others look for a service without an address: at its agent.

        The token of a service may see checks and members, but not ``/agent/self``.
        """
        agent = self._client.agent
        try:
            here = {check.node for check in (await agent.checks()).values()}
            for one in await agent.members():
                if one.get("Name") in here and one.get("Addr"):
                    return str(one["Addr"])
            found = await agent.self()
        except ClientError as error:
            _log.warning(
                "only this machine can connect: the agent does not tell its address; "
                'register one with the proxy. error="%s"',
                error,
            )
            return LOOPBACK
        member = cast("dict[str, Any]", found.get("Member") or {})
        return str(member.get("Addr") or LOOPBACK)
