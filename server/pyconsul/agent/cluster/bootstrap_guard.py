"""Keep the first server of a grown cluster from starting a second cluster.

That server can still have its original file, with ``bootstrap_expect = 1`` and only
itself in ``retry_join``. After it loses its disk, it knows no other server. The added
servers therefore keep connecting to its RPC port, and it listens there briefly before
it bootstraps. A connection only supplies an address: the evidence is the list of Raft
peers that a server with a verified certificate returns from that address.

The added servers do not use a gossip join for this, because that would bring back a
machine that the operator has removed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable
from pathlib import Path

from pyconsul.agent.join_providers import is_provider
from pyconsul.agent.tls_files import server_names
from pyconsul.config.model import AgentConfig
from pyconsul.net.rpc.pool import RpcPool
from pyconsul.net.tls import source_address
from pyconsul.serf.member import Member
from pyconsul.types.errors import ConsulError, StartError, format_os_error
from pyconsul.types.messages import EmptyRequest
from pyconsul_support.formats.host_port import join_host_port, split_host_port
from pyconsul_support.system.atomic_files import replace_file

log = logging.getLogger("server")
FILE = "existing-cluster"
"""Lists the servers that were found, so that a restart does not bootstrap either."""
ANNOUNCE_S = 1.0
LISTEN_S = 3.0
"""Longer than an announcement that times out plus the pause that follows it."""
_QUERY_S = 5.0
_MAX_HOSTS = 256


def _join_hosts(config: AgentConfig) -> list[str]:
    """Return the ``retry_join`` hosts, if this server can verify other servers.

    An entry with a port is omitted, because its RPC port is probably not this server's.
    """
    if config.ports.server <= 0 or not server_names(config, config.datacenter):
        return []
    hosts: list[str] = []
    for entry in config.retry_join:
        with contextlib.suppress(ValueError):
            host, _ = split_host_port(entry, config.ports.server)
            if host == entry.strip("[]") and not is_provider(entry):
                hosts.append(host)
    return hosts


async def find_existing_cluster(config: AgentConfig, pool: RpcPool) -> list[str]:
    """Return the hosts to join instead of bootstrapping; raises ``StartError``."""
    hosts = _join_hosts(config)
    if not hosts or int(config.raw.get("bootstrap_expect", 0)) != 1:
        return []
    file = Path(config.data_dir, "raft", FILE)
    try:
        found = await asyncio.to_thread(_earlier_result, file)
        if found is None and (found := await _search(config, pool, hosts)):
            await asyncio.to_thread(replace_file, file, "\n".join(found).encode())
    except OSError as error:
        raise StartError(
            f"cannot check for an existing cluster: {format_os_error(error)}"
        ) from None
    if found:
        log.warning(
            "Ignoring bootstrap_expect = 1, because the datacenter already has a "
            "cluster. Remove the setting, and add its servers to retry_join: "
            "servers=%s",
            ",".join(found),
        )
    return found


def _earlier_result(file: Path) -> list[str] | None:
    if file.exists():
        return file.read_text("utf-8", "replace").split()
    return [] if file.with_name("log").exists() else None


async def _search(config: AgentConfig, pool: RpcPool, hosts: list[str]) -> list[str]:
    port = config.ports.server
    queries: dict[str, asyncio.Task[bool]] = {}

    async def has_peers(host: str) -> bool:
        address, args = join_host_port(host, port), EmptyRequest(allow_stale=True)
        try:
            reply = await pool.call(address, "Status.Peers", args, timeout_s=_QUERY_S)
        except ConsulError:
            return False
        return bool(reply.value)

    def query(host: str) -> None:
        if host not in queries and len(queries) < _MAX_HOSTS:
            queries[host] = group.create_task(has_peers(host))

    class Listener(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            peer = transport.get_extra_info("peername")
            transport.close()
            if peer and server.is_serving():
                query(peer[0])

    log.info("Checking for an existing cluster before bootstrapping")
    server = await asyncio.get_running_loop().create_server(
        Listener, config.bind_addr.strip("[]"), port, start_serving=False
    )
    async with asyncio.TaskGroup() as group:
        with contextlib.closing(server):
            await server.start_serving()
            for host in hosts:
                query(host)
            await asyncio.sleep(LISTEN_S)
    return [host for host, task in queries.items() if task.result()]


async def announce_cluster(
    config: AgentConfig, members: Callable[[], Iterable[Member]]
) -> None:
    """On an added server, keep connecting to the first host in ``retry_join``.

    This ends once gossip shows that host without the bootstrap setting.
    """
    hosts = _join_hosts(config)
    if not hosts or config.bootstrap or config.bootstrap_expect:
        return
    first = ip = hosts[0]
    loop, source = asyncio.get_running_loop(), source_address(config.bind_addr, first)
    while not any(one.host == ip and "bootstrap" not in one.tags for one in members()):
        with contextlib.suppress(OSError, UnicodeError):
            async with asyncio.timeout(ANNOUNCE_S):
                transport, _ = await loop.create_connection(
                    asyncio.Protocol, first, config.ports.server, local_addr=source
                )
            ip = (transport.get_extra_info("peername") or (ip,))[0]
            transport.close()
        await asyncio.sleep(ANNOUNCE_S)
