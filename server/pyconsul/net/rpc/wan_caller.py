"""Requests for other datacenters, asked of the servers there.

Gossip tells where servers are; only asking tells whether one answers. A server
that does not is passed over until it answers a ping, so that a cut link costs
the request that finds it, and no other. A request is passed on as it came: any
server of a datacenter knows its leader.
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future, Task
from collections.abc import Coroutine
from functools import partial
from random import Random
from typing import Any, cast

from pyconsul.calls.coalescing import ReadCoalescer
from pyconsul.calls.forwarding import ForwardedCall, ForwardedCalls, RpcTimeouts
from pyconsul.lib.futures import succeed, then
from pyconsul.net.rpc.client_caller import PING_METHOD, READS
from pyconsul.net.rpc.forwarder import CallPool
from pyconsul.net.rpc.pool import RpcPoolLimits
from pyconsul.net.rpc.server_list import ServerList
from pyconsul.types.errors import ConsulError, NoPathToDatacenterError
from pyconsul.types.messages import EmptyRequest, Reply
from pyconsul.yamux import YamuxSettings

log = logging.getLogger("pyconsul.wan")

PING_S = 5.0
AGAIN_MIN_S, AGAIN_MAX_S = 0.5, 8.0
"""Between pings of a server that does not answer; the pause doubles."""
DYING_S = 0.02
"""A process that was killed may leave its port open for a moment."""
JUDGED_S = 0.1
"""Requests wait so long to hear from the first ping how a server failed."""

WAN_LIMITS = RpcPoolLimits(
    dial_timeout_s=0.9,
    idle_s=86_400.0,
    tick_s=0.1,
    silence_s=0.2,
    doubt_s=0.4,
    yamux=YamuxSettings(
        keepalive_s=5.0, keepalive_timeout_s=0.6, keepalive_round_trips=4.5
    ),
)
"""Who is silent for most of a second is passed over, and the connection is given up.
A lost packet comes again after the round trip and 0.2 s, the next time after twice
that, and what must not be repeated should not fail for two of them: where a round trip
takes 0.3 s, the connection has two seconds. Idle ones are kept: a new one costs a round
trip, and may fail for a packet, too."""


class WanCaller:
    """Implements ``Caller`` for every datacenter but the own; needs a loop."""

    def __init__(
        self, pool: CallPool, random: Random, times: RpcTimeouts | None = None
    ) -> None:
        self.times = times or RpcTimeouts()
        self._pool = pool
        self._random = random
        self._servers: dict[str, ServerList] = {}
        self._silent: dict[str, _Silent] = {}
        """By address: servers that did not answer when last asked."""
        # Servers there hold a request while they have no leader: nobody waits here.
        self._routed = ForwardedCalls(_Remote(self), random, 0.0, self.times, "")
        self._shared = ReadCoalescer(self._start_read, random, 0.0, self.times)

    def call(self, method: str, args: Any) -> Future[Reply]:
        """Ask a server of ``args.datacenter``.

        Raises ``NoPathToDatacenterError`` when no server of it is known.
        """
        if args.datacenter not in self._servers:
            raise NoPathToDatacenterError
        if method in READS:
            return self._shared.call(method, args)
        return self._routed.start(method, args)

    def address_in(self, datacenter: str) -> str:
        """Return a server of a datacenter, one that answers if there is one."""
        servers = self._servers.get(datacenter)
        if servers is None:
            return ""
        return min(servers.addresses, key=self._trouble)

    def stop(self) -> None:
        """Ask nobody any more; who waits gets an error."""
        self._servers.clear()
        for address in list(self._silent):
            self._leave(address)
        self._routed.stop()

    # -- what gossip tells

    def add_server(self, datacenter: str, name: str, address: str) -> None:
        """A server is alive; ``address`` is that of its RPC."""
        servers = self._servers.get(datacenter)
        if servers is None:
            servers = self._servers[datacenter] = ServerList(self._random)
        if old := servers.add(name, address):
            self._leave(old)
        if silent := self._silent.get(address):
            silent.again.set()

    def doubt_server(self, datacenter: str, name: str) -> None:
        """Others do not see a server: ask it last. Our link to it may work."""
        if servers := self._servers.get(datacenter):
            servers.put_last(name)

    def remove_server(self, datacenter: str, name: str) -> None:
        """A server has left."""
        servers = self._servers.get(datacenter)
        if servers is None:
            return
        address = servers.remove(name)
        if not servers:
            del self._servers[datacenter]
        if address:
            self._leave(address)

    def _leave(self, address: str) -> None:
        """Ask a server no more, unless another path to it is left."""
        if self._knows(address):
            return
        if silent := self._silent.pop(address, None):
            silent.task.cancel()
            succeed(silent.judged, None)
        self._routed.leave(address)

    # -- calls

    def _start_read(self, method: str, args: Any) -> Future[Reply]:
        return self._routed.start(method, args, repeats=True)

    def ask(self, call: ForwardedCall) -> Future[Reply]:
        """Ask the first server that answers; raises why none does."""
        if call.args.datacenter not in self._servers:
            raise NoPathToDatacenterError
        address = self.address_in(call.args.datacenter)
        silent = self._silent.get(address)
        if silent is not None and silent.error is not None:
            if silent.judged.done():
                raise silent.error
            return then(silent.judged, lambda _: self.ask(call))
        call.address = address
        timeout_s = self.times.timeout_s(call.args, 0.0)
        answer = self._pool.call(address, call.method, call.args, timeout_s=timeout_s)
        answer.add_done_callback(partial(self._judge, address))
        return answer

    def others_answer(self, call: ForwardedCall) -> bool:
        """Tell whether there is another server to ask than the one that failed."""
        servers = self._servers.get(call.args.datacenter)
        return (
            servers is not None
            and call.tries <= len(servers)
            and any(map(self._answers, servers.addresses))
        )

    def _answers(self, address: str) -> bool:
        return address not in self._silent

    def _trouble(self, address: str) -> int:
        """Return 0 for who answers, 1 for who is silent, 2 for who is lost."""
        silent = self._silent.get(address)
        return 0 if silent is None else 1 if silent.error is None else 2

    def suspect(self, address: str) -> None:
        """A server is silent, but may be heard again on the connection there is.

        Others are asked instead, if there are any that answer.
        """
        if address in self._silent:
            return
        for servers in self._servers.values():
            if address in servers.addresses:
                self._silent[address] = _Silent(None, self._revive(address))
                if any(map(self._answers, servers.addresses)):
                    self._routed.turn_from(address)
                return

    def _judge(self, address: str, answer: Future[Reply]) -> None:
        """Pass a server over when a call failed with its connection."""
        if answer.cancelled() or not _is_broken(answer.exception()):
            return
        silent = self._silent.get(address)
        if silent is None and self._knows(address):
            silent = self._silent[address] = _Silent(None, self._revive(address))
        if silent is not None:
            silent.lose(address, cast(ConsulError, answer.exception()))

    def _knows(self, address: str) -> bool:
        return any(address in one.addresses for one in self._servers.values())

    async def _revive(self, address: str) -> None:
        """Ping a server until it answers."""
        pause, dying = AGAIN_MIN_S, True
        loop = asyncio.get_running_loop()
        while True:
            silent = self._silent[address]
            silent.again.clear()
            asked_at = loop.time()
            try:
                await self._pool.call(
                    address, PING_METHOD, EmptyRequest(), timeout_s=PING_S
                )
            except ConsulError as error:
                if dying and loop.time() - asked_at < DYING_S:
                    dying = False
                    await asyncio.sleep(DYING_S)
                    continue
                if _is_broken(error):
                    silent.lose(address, error)
                    succeed(silent.judged, None)
                    try:
                        async with asyncio.timeout(pause):
                            await silent.again.wait()
                    except TimeoutError:
                        pause = min(pause * 2, AGAIN_MAX_S)
                    continue
            if silent.error is not None:
                log.info("wan: server answers again: server=%s", address)
            del self._silent[address]
            succeed(silent.judged, None)
            return


class _Silent:
    """A server that does not answer, and the task that pings it."""

    def __init__(
        self, error: ConsulError | None, reviving: Coroutine[Any, Any, None]
    ) -> None:
        loop = asyncio.get_running_loop()
        self.error = error
        """What the last question failed with; none while the connection is there."""
        self.judged: Future[None] = loop.create_future()
        """Done with the first ping, or when it takes long."""
        loop.call_later(JUDGED_S, succeed, self.judged, None)
        self.again = asyncio.Event()
        """Set to ping at once: gossip saw the server."""
        self.task: Task[None] = loop.create_task(reviving)

    def lose(self, address: str, error: ConsulError) -> None:
        """Its connection is gone."""
        if self.error is None:
            text = 'wan: server does not answer: server=%s error="%s"'
            log.warning(text, address, error)
        self.error = error


def _is_broken(error: BaseException | None) -> bool:
    """Tell whether a call failed with its connection, not by an answer."""
    return getattr(error, "sent", None) is not None


class _Remote:
    """``forwarding.Target``: whoever answers in the datacenter asked for."""

    def __init__(self, wan: WanCaller) -> None:
        self._wan = wan

    def send(self, call: ForwardedCall) -> Future[Reply]:
        """Ask."""
        return self._wan.ask(call)

    def lost(self, call: ForwardedCall) -> bool:
        """Turn to another."""
        return self._wan.others_answer(call)
