"""Keeps facts fresh, on the agent's loop: one waiting query for each, whoever cares.

``known`` is read in another thread. It is only ever told whole facts, and each change
of one replaces it.
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future, TimerHandle
from collections.abc import Callable, Iterable
from random import Random
from typing import Any, Protocol

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.agent.mesh.leaf_certs import LeafCertCache, LeafKey
from pyconsul.agent.mesh.service_config import ProxySettings
from pyconsul.agent.xds.queries import InputQuery, question
from pyconsul.mesh.envoy.inputs import Exposed, InputKey, Proxy
from pyconsul.mesh.envoy.settings import inner, text
from pyconsul.types.durations import MINUTE
from pyconsul.types.errors import AclNotFoundError, ConsulError, PermissionDeniedError
from pyconsul.types.mesh import ServiceConfig
from pyconsul.types.messages import Caller, Reply
from pyconsul.types.records import NodeService

_log = logging.getLogger("agent.envoy")
_WAIT = 10 * MINUTE
_PAUSE_S = 0.05
"""Changes that come faster are told together."""
_POLL_S = 10.0
"""How often those are asked for that nobody can wait for."""
_RIGHTS_S = 3.0
"""How often it is looked at whether a token may still steer its proxy."""
_ASK_AGAIN_S = 1200.0
"""How long a proxy's settings are taken as they are, unless they change."""
_RETRY_S, _RETRY_S_MAX = 1.0, 60.0

_ANY = ("", "0.0.0.0", "::")
"""Addresses that say nothing of where a proxy is."""

Found = Callable[[InputKey, Any], None]
ALLOWED, DENIED, NOT_FOUND = "", "permission denied", "ACL not found"


class ExposedChecks(Protocol):
    """Has checks ask through proxies."""

    def expose(self, service_id: str, host: str) -> tuple[Exposed, ...]:
        """Let those of a service through."""
        ...

    def hide(self, service_id: str) -> None:
        """Let them through no more."""
        ...


class ProxyAgent(Protocol):
    """What is needed of the agent."""

    leaves: LeafCertCache
    proxy_settings: ProxySettings

    def service(self, service_id: str) -> NodeService | None:
        """Return one of the local services."""
        ...

    def configured(self, service: NodeService) -> NodeService | Future[NodeService]:
        """Return a local service as it is to work."""
        ...

    def reads_as(self, service: NodeService) -> str:
        """Return the token with which a service's settings are read."""
        ...

    @property
    def exposed_checks(self) -> ExposedChecks:
        """Has checks ask through proxies."""
        ...

    def on_service_change(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call back at every change of what ``configured`` returns."""
        ...

    def rights(self, token: str) -> Authorizer | Future[Authorizer]:
        """Return what a token may do here; raises ``PermissionDeniedError``."""
        ...


class _Followed(Protocol):
    def stop(self) -> None: ...


class _Query:
    """One fact of the servers."""

    __slots__ = (
        "_ask",
        "_caller",
        "_found",
        "_future",
        "_index",
        "_pause_s",
        "_question",
        "_random",
        "_timer",
    )

    def __init__(
        self,
        ask: InputKey,
        asked: InputQuery,
        caller: Caller,
        random: Random,
        found: Found,
    ) -> None:
        self._ask = ask
        self._question = asked
        self._caller = caller
        self._random = random
        self._found = found
        self._index = 0
        self._pause_s = _RETRY_S
        self._future: Future[Reply] | None = None
        self._timer: TimerHandle | None = None
        self._call()

    def stop(self) -> None:
        """Ask no more."""
        if self._timer is not None:
            self._timer.cancel()
        future, self._future = self._future, None
        if future is not None:
            future.cancel()

    def _call(self) -> None:
        args = self._question.args
        if self._index:
            args = replace(args, min_query_index=self._index, max_query_time=_WAIT)
        try:
            answer = self._caller.call(self._question.method, args)
        except ConsulError as error:
            self._failed(error)
            return
        if isinstance(answer, Future):
            self._future = answer
            answer.add_done_callback(self._done)
        else:
            self._take(answer)

    def _done(self, answer: Future[Reply]) -> None:
        if answer is not self._future:
            return
        self._future = None
        if answer.cancelled():
            self._later(_RETRY_S)
            return
        error = answer.exception()
        if error is None:
            self._take(answer.result())
        elif isinstance(error, ConsulError):
            self._failed(error)
        else:
            _log.error("cannot follow: %s", self._ask[:3], exc_info=error)
            self._later(_RETRY_S_MAX)

    def _take(self, reply: Reply) -> None:
        # A restored cluster may count from less again.
        self._index = reply.index if reply.index >= self._index else 0
        self._pause_s = _RETRY_S
        fact = self._question.read(reply.value)
        if fact is not None or not self._question.blocks:
            self._found(self._ask, fact)
        if not self._question.blocks:
            self._index = 0
            self._later(self._random.uniform(_POLL_S / 2, _POLL_S))
        else:
            self._later(_PAUSE_S)

    def _failed(self, error: ConsulError) -> None:
        otherwise = self._question.otherwise
        if otherwise is not None and not self._index:
            self._found(self._ask, otherwise(str(error)))
        _log.debug('not known: what=%s error="%s"', self._ask[:3], error)
        self._index = 0
        self._later(self._random.uniform(self._pause_s / 2, self._pause_s))
        self._pause_s = min(2 * self._pause_s, _RETRY_S_MAX)

    def _later(self, seconds: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(seconds, self._call)


class DataSources:
    """Follows facts while somebody uses them; ``changed`` hears which are new."""

    def __init__(
        self,
        agent: ProxyAgent,
        caller: Caller,
        datacenter: str,
        changed: Callable[[list[InputKey]], None],
    ) -> None:
        self.known: dict[InputKey, tuple[Any]] = {}
        self._agent = agent
        self._caller = caller
        self._datacenter = datacenter
        self._changed = changed
        self._random = Random()
        self._users: dict[InputKey, int] = {}
        self._followed: dict[InputKey, _Followed] = {}
        self._news: dict[InputKey, None] = {}
        self._proxies: dict[
            str, tuple[NodeService | None, ServiceConfig | None, float]
        ] = {}
        """Those asked for, as they were when looked at, and until when that holds."""
        self._looks: TimerHandle | None = None
        self._exposing: dict[str, str] = {}
        """Services whose checks ask through their proxies, by these."""
        self._unsubscribe = agent.on_service_change(self._look_soon)

    def use(self, added: Iterable[InputKey], dropped: Iterable[InputKey]) -> None:
        """Follow some facts, and others no more unless somebody else uses them."""
        for ask in added:
            users = self._users[ask] = self._users.get(ask, 0) + 1
            if users == 1:
                self._followed[ask] = self._follow(ask)
        for ask in dropped:
            self._users[ask] -= 1
            if not self._users[ask]:
                del self._users[ask]
                self._followed.pop(ask).stop()
                self.known.pop(ask, None)

    def stop(self) -> None:
        """Follow nothing any more."""
        self._unsubscribe()
        if self._looks is not None:
            self._looks.cancel()
        for one in self._followed.values():
            one.stop()
        self._followed.clear()

    def _follow(self, ask: InputKey) -> _Followed:
        match ask.what:
            case "proxy":
                return _LocalProxy(self, ask.name)
            case "leaf":
                return _Leaf(self._agent.leaves, ask, self._datacenter, self._found)
            case "may":
                return _Rights(self._agent, ask, self._found)
            case _:
                asked = question(ask, self._datacenter)
                return _Query(ask, asked, self._caller, self._random, self._found)

    def _found(self, ask: InputKey, fact: Any) -> None:
        old = self.known.get(ask)
        if ask not in self._users or (old is not None and old[0] == fact):
            return
        self.known[ask] = (fact,)
        if not self._news:
            asyncio.get_running_loop().call_soon(self._tell)
        self._news[ask] = None

    def _tell(self) -> None:
        news, self._news = list(self._news), {}
        self._changed(news)

    # -- proxies of this agent

    def add_proxy(self, service_id: str) -> None:
        """Follow a service of this agent."""
        self._proxies[service_id] = (None, None, 0.0)
        self._look_at(service_id)

    def drop_proxy(self, service_id: str) -> None:
        """Follow it no more."""
        self._proxies.pop(service_id, None)
        if self._agent.service(service_id) is None:
            self._hide_checks(service_id)

    def _look_soon(self) -> None:
        if self._looks is None:
            loop = asyncio.get_running_loop()
            self._looks = loop.call_later(_PAUSE_S, self._look)

    def _look(self) -> None:
        self._looks = None
        for service_id in list(self._proxies):
            self._look_at(service_id)

    def _look_at(self, service_id: str) -> None:
        """Tell a proxy's settings, if they are not what they were.

        One that is not registered keeps what it has until it is there again.
        """
        agent, now = self._agent, asyncio.get_running_loop().time()
        service = agent.service(service_id)
        before, said, until = self._proxies[service_id]
        if service is None or (
            service is before
            and service_id not in self._exposing  # there may be other checks
            and agent.proxy_settings.said(service_id) is said
            and now < until
        ):
            return
        configured = agent.configured(service)
        if isinstance(configured, Future):  # entries may say more, known in a moment
            configured.add_done_callback(lambda _: self._look_soon())
            return
        said = agent.proxy_settings.said(service_id)
        # Who is never asked about is followed no more.
        until = now + self._random.uniform(_ASK_AGAIN_S / 2, _ASK_AGAIN_S)
        self._proxies[service_id] = (service, said, until)
        fact = Proxy(configured, agent.reads_as(service), self._checked(configured))
        self._found(InputKey("proxy", service_id), fact)

    def _checked(self, proxy: NodeService) -> tuple[Exposed, ...]:
        """Return the paths that checks ask for, if the proxy lets them through."""
        settings = proxy.proxy or {}
        owner = text(settings, "DestinationServiceID")
        if not (owner and inner(settings, "Expose").get("Checks")):
            self._hide_checks(proxy.id)
            return ()
        self._exposing[proxy.id] = owner
        bound = text(inner(settings, "Config"), "bind_address")
        host = proxy.address if bound in _ANY else bound
        return self._agent.exposed_checks.expose(owner, host)

    def _hide_checks(self, proxy_id: str) -> None:
        if owner := self._exposing.pop(proxy_id, ""):
            self._agent.exposed_checks.hide(owner)


class _LocalProxy:
    __slots__ = ("_id", "_owner")

    def __init__(self, owner: DataSources, service_id: str) -> None:
        self._owner = owner
        self._id = service_id
        owner.add_proxy(service_id)

    def stop(self) -> None:
        self._owner.drop_proxy(self._id)


class _Leaf:
    """A certificate, from the one keeper that the agent has."""

    __slots__ = ("_task",)

    def __init__(
        self, leaves: LeafCertCache, ask: InputKey, datacenter: str, found: Found
    ) -> None:
        keeping = self._keep(leaves, ask, datacenter, found)
        self._task = asyncio.get_running_loop().create_task(keeping)

    def stop(self) -> None:
        self._task.cancel()

    async def _keep(
        self, leaves: LeafCertCache, ask: InputKey, datacenter: str, found: Found
    ) -> None:
        key = LeafKey(ask.name, datacenter, ask.token, ask.detail)
        index, pause_s = 0, _RETRY_S
        while True:
            try:
                issued = await leaves.get(key, index, _WAIT)
            except ConsulError as error:
                _log.warning('no certificate: service=%s error="%s"', ask.name, error)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, _RETRY_S_MAX)
                continue
            index, pause_s = issued.modify_index, _RETRY_S
            found(ask, issued)


class _Rights:
    """Polls whether a token has ``service:write`` on the proxied service."""

    __slots__ = ("_agent", "_ask", "_found", "_timer")

    def __init__(self, agent: ProxyAgent, ask: InputKey, found: Found) -> None:
        self._agent = agent
        self._ask = ask
        self._found = found
        self._timer: TimerHandle | None = None
        self._look()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None

    def _look(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(_RIGHTS_S, self._look)
        try:
            who = self._agent.rights(self._ask.token)
        except ConsulError as error:
            self._refuse(error)
            return
        if isinstance(who, Future):
            who.add_done_callback(self._known)
        else:
            self._judge(who)

    def _known(self, who: Future[Authorizer]) -> None:
        if who.cancelled() or self._timer is None:
            return
        error = who.exception()
        if error is None:
            self._judge(who.result())
        elif isinstance(error, ConsulError):
            self._refuse(error)

    def _judge(self, who: Authorizer) -> None:
        allowed = who.service_write(self._ask.name)
        self._found(self._ask, ALLOWED if allowed else DENIED)

    def _refuse(self, error: ConsulError) -> None:
        if isinstance(error, AclNotFoundError):
            self._found(self._ask, NOT_FOUND)
        elif isinstance(error, PermissionDeniedError):
            self._found(self._ask, DENIED)
