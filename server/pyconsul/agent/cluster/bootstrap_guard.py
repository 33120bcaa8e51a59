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
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from pyconsul.agent.cluster.join_addresses import several_addresses
from pyconsul.agent.join_providers import is_provider
from pyconsul.agent.tls_files import server_names, tls_files
from pyconsul.config.model import AgentConfig
from pyconsul.lib.operations import Operation
from pyconsul.lib.pem_expiry import issued_at
from pyconsul.lib.tasks import wait_for_event
from pyconsul.net.rpc.pool import RpcPool
from pyconsul.net.tls import TAG_TLS_INSECURE, source_address
from pyconsul.serf.member import Member, Status
from pyconsul.types.errors import ConsulError, StartError, format_os_error
from pyconsul.types.messages import EmptyRequest
from pyconsul_support.formats.host_port import join_host_port, split_host_port
from pyconsul_support.system import file_types
from pyconsul_support.system.atomic_files import replace_file

log = logging.getLogger("server")
FILE = "existing-cluster"
"""Lists the servers that were found, so that a restart does not bootstrap either."""
ANNOUNCE_S = 1.0
LISTEN_S = 3.0
"""Longer than an announcement that times out plus the pause that follows it."""
LONG_LISTEN_S = 30.0
"""Allows for a network or peers that start late; ``pyconsul wait`` waits for 60 s."""
NEW_FILES_S = 3600.0
"""The certificate age up to which an empty disk is probably a first installation."""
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
    if file_types.exists(file):
        return file.read_text("utf-8", "replace").split()
    return [] if file_types.exists(file.with_name("log")) else None


def listen_time_s(config: AgentConfig) -> float:
    """Return how long to search, which is longer if the server might have run before.

    ``secure-init`` writes ``acl.first_tokens``, which no Consul configuration has.
    """
    if config.raw.get("acl", {}).get("first_tokens"):
        with contextlib.suppress(OSError, ValueError):
            pem = Path(tls_files(config, "internal_rpc").cert_file).read_bytes()
            if time.time() - issued_at(pem) > NEW_FILES_S:
                return LONG_LISTEN_S
    return LISTEN_S


async def _peers(pool: RpcPool, address: str, timeout_s: float) -> list[str]:
    """Return a server's Raft peers, or none if it does not respond."""
    args = EmptyRequest(allow_stale=True)
    try:
        reply = await pool.call(address, "Status.Peers", args, timeout_s=timeout_s)
    except ConsulError:
        return []
    return list(reply.value or ())


async def _search(config: AgentConfig, pool: RpcPool, hosts: list[str]) -> list[str]:
    port = config.ports.server
    queried: dict[str, asyncio.Task[None]] = {}
    clients: set[str] = set()
    """The queried hosts that want a certificate. They must not crowd out a server."""
    found: list[str] = []
    ended = asyncio.Event()

    async def poll(host: str) -> None:
        # A server that is starting reports no peers until it has loaded its log.
        while not ended.is_set():
            if await _peers(pool, join_host_port(host, port), _QUERY_S):
                found.append(host)
                ended.set()
            await wait_for_event(ended, ANNOUNCE_S)

    def query(host: str) -> None:
        if host in queried:
            return
        if len(queried) >= _MAX_HOSTS and clients:
            queried.pop(clients.pop()).cancel()
        if len(queried) < _MAX_HOSTS:
            queried[host] = group.create_task(poll(host))

    async def query_addresses(name: str) -> None:
        for target in await several_addresses(name, port):
            query(target.host)

    class Listener(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            self._transport = transport
            self._host: str = (transport.get_extra_info("peername") or ("",))[0]
            asyncio.get_running_loop().call_later(ANNOUNCE_S, transport.close)
            if self._host and server.is_serving():
                query(self._host)

        def data_received(self, data: bytes) -> None:
            self._transport.close()
            if data[0] == TAG_TLS_INSECURE and self._host in queried:
                clients.add(self._host)

    wait_s = await asyncio.to_thread(listen_time_s, config)
    log.info("Checking for an existing cluster before bootstrapping: wait=%ds", wait_s)
    server = await asyncio.get_running_loop().create_server(
        Listener, config.bind_addr.strip("[]"), port, start_serving=False
    )
    async with asyncio.TaskGroup() as group:
        with contextlib.closing(server):
            await server.start_serving()
            for host in hosts:
                query(host)
            lookups = [group.create_task(query_addresses(host)) for host in hosts]
            await wait_for_event(ended, wait_s)
            ended.set()
            for lookup in lookups:
                lookup.cancel()
    return found


async def announce_cluster(
    config: AgentConfig,
    pool: RpcPool,
    members: Callable[[], Iterable[Member]],
    is_leader: Callable[[], bool],
) -> None:
    """On an added server, keep connecting to the first host in ``retry_join``.

    This only pauses while that host is alive without the bootstrap setting, because a
    reinstallation can bring its old file back. If the host has bootstrapped anyway, the
    leader reports it. Only the operator can tell which cluster has the data to keep.
    """
    hosts = _join_hosts(config)
    if not hosts or config.bootstrap or config.bootstrap_expect:
        return
    first = ip = hosts[0]
    port = config.ports.server
    own = join_host_port(config.advertise_addr, port)
    check = Operation(
        "single-cluster",
        "The datacenter has a second cluster",
        f"server={first}",
        log=log,
        level=logging.ERROR,
        reveals="node",
    )
    while True:
        alive = [m for m in members() if m.host == ip and m.status is Status.ALIVE]
        peers: list[str] = []
        is_safe = any("bootstrap" not in member.tags for member in alive)
        if not is_safe and (reached := await _announce(config, first)):
            ip = reached
            if is_leader():
                peers = await _peers(pool, join_host_port(ip, port), ANNOUNCE_S)
        if peers == [join_host_port(ip, port)] and own not in peers:
            check.failed(
                "the server has started a second cluster; stop it, and see "
                "'Protection against a second cluster' in the manual"
            )
        else:
            check.succeeded()
        await asyncio.sleep(ANNOUNCE_S)


async def _announce(config: AgentConfig, host: str) -> str:
    """Connect to a host's RPC port, and return its IP address, or "" on failure."""
    source = source_address(config.bind_addr, host)
    try:
        async with asyncio.timeout(ANNOUNCE_S):
            transport, _ = await asyncio.get_running_loop().create_connection(
                asyncio.Protocol, host, config.ports.server, local_addr=source
            )
    except OSError, UnicodeError:
        return ""
    with contextlib.closing(transport):
        return (transport.get_extra_info("peername") or ("",))[0]
