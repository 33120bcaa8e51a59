"""Tests of the network paths from this agent to other members, on new connections.

Open connections and UDP probes keep a cluster working after a firewall rule or a
certificate has broken new connections, so the fault would appear at the next restart.
The tests dial only the addresses that members advertise.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Collection
from itertools import chain

from pyconsul.agent.tls_files import AgentTls
from pyconsul.lib.tasks import Tasks
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.net.rpc.errors import NO_CONNECTION, RpcConnectionError
from pyconsul.net.rpc.pool import RpcPool
from pyconsul.net.tls import connect
from pyconsul.serf.consul import PYCONSUL_TAG, server_info
from pyconsul.serf.diagnostics import BrokenPath
from pyconsul.serf.member import Member, Status
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import EmptyRequest
from pyconsul_support.formats.host_port import join_host_port

TIMEOUT_S = 2.0
"""The timeout of each step. It is below the 3.2 s that a Serf query waits."""
SERVERS_MAX = 9
MEMBERS_MAX = 128
"""The members whose gossip port the queried agent tests."""
REUSED_S = 1.0
"""Seconds for which a run's result is reused, which bounds the rate of runs."""
VALID_S = 60.0
"""Seconds for which a result is reported while the next run has not finished."""
HEARD_S = 60.0
_HEARD_MAX = 3
_ERROR_CHARS = 120
_TIMED_OUT = "i/o timeout"


class PathTest:
    """Tests the paths to the servers, and to members that only seem to have failed."""

    def __init__(self, datacenter: str, lan: GossipPool, tls: AgentTls) -> None:
        self._datacenter = datacenter
        self._lan = lan
        self._tls = tls
        self._tasks = Tasks()
        self._running: asyncio.Task[None] | None = None
        self._finished_at = -math.inf
        self._broken: list[BrokenPath] = []

    async def run(self, wait_s: float, *, to_servers: bool) -> list[BrokenPath]:
        """Return the broken paths. Concurrent callers share one run.

        After ``wait_s``, return the previous result instead.
        """
        is_idle = self._running is None or self._running.done()
        if is_idle and time.monotonic() - self._finished_at >= REUSED_S:
            self._running = self._tasks.start(self._run(to_servers))
        if self._running is not None:
            await asyncio.wait([self._running], timeout=wait_s)
        return self._broken if time.monotonic() - self._finished_at < VALID_S else []

    async def stop(self) -> None:
        """Cancel the current run."""
        await self._tasks.stop()

    async def _run(self, to_servers: bool) -> None:
        lan = self._lan
        tests: list[Awaitable[BrokenPath | None]] = [
            _test_heard(lan, member, source)
            for member, source in lan.heard_while_down(HEARD_S)[:_HEARD_MAX]
        ]
        others = _others_alive(lan) if to_servers else ()
        servers = [(one, info) for one in others if (info := server_info(one))]
        for member, info in servers[:SERVERS_MAX]:
            gossip = self._tasks.start(_test_gossip(lan, member))
            tests += (gossip, self._test_server(member, info.host, info.port, gossip))
        self._broken = [path for path in await asyncio.gather(*tests) if path]
        self._finished_at = time.monotonic()

    async def _test_server(
        self, server: Member, host: str, port: int, gossip: Awaitable[BrokenPath | None]
    ) -> BrokenPath | None:
        """Test the RPC port, and tell a hanging TLS handshake from a blocked port."""
        rpc = self._tasks.start(self._test_rpc(server, join_host_port(host, port)))
        await asyncio.wait([rpc], timeout=TIMEOUT_S / 2)
        if rpc.done() or self._tls.names() is None:
            return await rpc
        is_open, path = await self._accepts_tcp(host, port), await rpc
        # The port of a frozen server is also open, but its gossip ping fails.
        if is_open and path and path.detail == _TIMED_OUT and not await gossip:
            return BrokenPath("handshake", server.name)
        return path

    async def _accepts_tcp(self, host: str, port: int) -> bool:
        plain = self._tls.outgoing(lambda host, port: None)
        try:
            async with asyncio.timeout(TIMEOUT_S / 2):
                (await connect(asyncio.Protocol(), host, port, plain)).close()
        except OSError:
            return False
        return True

    async def _test_rpc(self, server: Member, address: str) -> BrokenPath | None:
        pool = RpcPool(datacenter=self._datacenter, tls=self._tls.outgoing())
        try:
            if error := await _call(pool, address, "Status.Ping"):
                uses_tls = self._tls.names() is not None
                kind = _tls_failure(error) if uses_tls else "rpc"
                return BrokenPath(kind, server.name, _reason(error))
            if PYCONSUL_TAG in server.tags and (
                await _call(pool, address, "Status.LargeReply") == _TIMED_OUT
            ):
                return BrokenPath("large-reply", server.name)
            return None
        finally:
            await pool.close()


async def ping_clients(
    pool: GossipPool, responded: Collection[str]
) -> list[BrokenPath]:
    """Test the gossip ports of client agents, starting with those without a report.

    Behind NAT, an agent might not reach its own advertised address. That address is
    therefore tested only if no member has responded and UDP probes have failed.
    """
    clients = [one for one in _others_alive(pool) if server_info(one) is None]
    clients.sort(key=lambda member: member.name in responded)
    tests = [_test_gossip(pool, member) for member in clients[:MEMBERS_MAX]]
    is_alone = all(name == pool.options.name for name in responded)
    if is_alone and any(chain(pool.tcp_only(HEARD_S), pool.suspected(HEARD_S))):
        tests.append(_test_gossip(pool, pool.local_member(), "own-address"))
    return [path for path in await asyncio.gather(*tests) if path]


def _others_alive(pool: GossipPool) -> list[Member]:
    alive = (member for member in pool.members() if member.status is Status.ALIVE)
    others = (member for member in alive if member.name != pool.options.name)
    return sorted(others, key=lambda member: member.name)


async def _test_gossip(
    pool: GossipPool, member: Member, kind: str = "gossip"
) -> BrokenPath | None:
    error = await pool.ping_over_tcp(member, TIMEOUT_S)
    return BrokenPath(kind, member.name, _reason(error)) if error else None


async def _test_heard(pool: GossipPool, member: Member, host: str) -> BrokenPath | None:
    error = await pool.ping_over_tcp(member, TIMEOUT_S)
    return BrokenPath("advertised", member.name, host) if error else None


async def _call(pool: RpcPool, address: str, method: str) -> str:
    """Call a method, and return the connection error or ``""``."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            await pool.call(address, method, EmptyRequest(), timeout_s=2 * TIMEOUT_S)
    except TimeoutError:
        return _TIMED_OUT
    except RpcConnectionError as error:
        return str(error)
    except ConsulError:
        pass  # The server has responded, for example that it lacks the method.
    return ""


def _tls_failure(error: str) -> str:
    """Return the kind of a broken path that uses TLS."""
    if "x509: " in error:
        return "server-certificate"
    # With TLS 1.3, the server checks the certificate after the client's handshake.
    is_closed = error.endswith("EOF") and NO_CONNECTION not in error
    is_alert = "alert" in error and ("certificate" in error or "unknown ca" in error)
    return "client-certificate" if is_closed or is_alert else "rpc"


def _reason(error: str) -> str:
    """Return an error without its prefixes, which contain the address."""
    return error.rpartition(": ")[2][:_ERROR_CHARS]
