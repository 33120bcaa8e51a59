"""Measure cluster peering between clusters with ACLs and TLS, on loopback.

    make bench-peering                                  everything, at full size
    make bench-peering ARGS="--services 50 --peers 3"   a quick run
    make bench-peering ARGS="sync fanout"               some parts: sync fanout failover

If CONSUL_NEW is set, ``sync`` and ``failover`` also measure that Consul. ``fanout``
emulates its peers in this process, with pyconsul's dialer. Nothing here asserts a time.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import statistics
import struct
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import polling
from harness import BIN, PYTHON
from secured_cluster import SecuredAgent, certificates, cpu_s, exit_on_sigterm, put

from pyconsul.endpoints.peering.exchange import exchange_secret
from pyconsul.lib.grpc import Status
from pyconsul.net.peering.dialer import dial
from pyconsul.peering.core import Resource, Session
from pyconsul.peering.messages import STREAM_PATH, Open, ResourceType
from pyconsul.peering.tokens import decode_token
from pyconsul.types.peering.records import Peering

PYCONSUL = str(BIN / "pyconsul")
INSTANCES = 5
CHANGES = 21
TIMEOUT_S = 120


def get(agent: SecuredAgent, path: str) -> Any:
    return json.loads(agent.request("GET", path))


def wait_until(condition: Callable[[], Any], pause_s: float = 0.02) -> Any:
    for _ in polling.attempts(TIMEOUT_S, pause_s, backoff=False):
        with contextlib.suppress(OSError):
            if result := condition():
                return result
    raise TimeoutError


@contextlib.contextmanager
def cluster(
    program: str, first: int, size: int, tls: Path
) -> Iterator[list[SecuredAgent]]:
    """Run ``size`` servers. Each pyconsul server records its longest stall."""
    with contextlib.ExitStack() as stack:
        servers: list[SecuredAgent] = []
        for number in range(first, first + size):
            join = servers[0].lan_address if servers else ""
            server = SecuredAgent(program, number, tls, expect=size, join=join)
            servers.append(stack.enter_context(server))
            config = json.loads(server.config_file.read_text())
            config["connect"] = {"enabled": True}
            config["ports"]["grpc_tls"] = server.http_port + 6
            server.config_file.write_text(json.dumps(config))
            if program == PYCONSUL:
                stalls, script = server.directory / "stalls", server.directory / "run"
                stalls.write_bytes(bytes(16))
                ticking = Path(__file__).with_name("ticking.py")
                script.write_text(
                    f'#!/bin/sh\nexec "{PYTHON}" "{ticking}" "{stalls}" "$@"\n'
                )
                script.chmod(0o700)
                server.program = str(script)
            server.start(wait=False)
        for server in servers:
            server.wait_until_ready()
        yield servers


def longest_stall_ms(server: SecuredAgent) -> float:
    """Return the most CPU time of one event loop iteration since the last call."""
    if not (path := server.directory / "stalls").exists():
        return float("nan")
    with path.open("r+b") as file:
        longest = struct.unpack("dd", file.read(16))[0]
        file.seek(0)
        file.write(bytes(16))
    return longest * 1000


def registration(service: int, node: int, status: str = "passing") -> Any:
    name = f"svc-{service}"
    meta = {f"key-{number}": "v" * 40 for number in range(4)}
    body = {
        "Node": f"host-{(service * INSTANCES + node) % 500}",
        "Address": "127.0.1.1",
        "Service": {"Service": name, "Port": 80, "Tags": ["v1"], "Meta": meta},
        "Check": {"CheckID": name, "Name": name, "ServiceID": name, "Status": status},
    }
    return put("/v1/catalog/register", body)


def export(server: SecuredAgent, count: int, *peers: str) -> None:
    server.load([registration(s, n) for s in range(count) for n in range(INSTANCES)])
    services = [{"Name": "*", "Consumers": [{"Peer": peer} for peer in peers]}]
    entry = {"Kind": "exported-services", "Name": "default", "Services": services}
    server.request(*put("/v1/config", entry))


def post(server: SecuredAgent, action: str, body: Any) -> Any:
    path, data = f"/v1/peering/{action}", json.dumps(body).encode()
    return json.loads(wait_until(lambda: server.request("POST", path, data), 0.2))


def establish(east: SecuredAgent, west: SecuredAgent) -> None:
    post(
        west,
        "establish",
        post(east, "token", {"PeerName": "west"}) | {"PeerName": "east"},
    )


def wait_for_services(server: SecuredAgent, peer: str, count: int) -> None:
    """Wait for each service in turn. Consul cannot list the services of a peer."""
    paths = [f"/v1/health/service/svc-{number}?peer={peer}" for number in range(count)]
    paths.sort()

    def is_complete() -> bool:
        while paths and len(get(server, paths[-1])) == INSTANCES:
            paths.pop()
        return not paths

    try:
        wait_until(is_complete, 0.1)
    except TimeoutError:
        raise TimeoutError(f"{len(paths)} services were not confirmed") from None


def change_latency_ms(east: SecuredAgent, west: SecuredAgent) -> float:
    path, times = "/v1/health/service/svc-0?peer=east", list[float]()

    def watch(index: int) -> float:
        west.request("GET", f"{path}&index={index}")
        return time.perf_counter()

    with ThreadPoolExecutor(1) as pool:
        for status in (["critical", "passing"] * CHANGES)[:CHANGES]:
            rows = get(west, path)
            index = max(row["Checks"][0]["ModifyIndex"] for row in rows)
            woken = pool.submit(watch, index)
            time.sleep(0.1)
            started = time.perf_counter()
            east.request(*registration(0, 0, status))
            times.append(woken.result() - started)
    return statistics.median(times) * 1000


def sync(program: str, tls: Path, options: argparse.Namespace) -> None:
    count = options.services
    with cluster(program, 0, 1, tls) as [east], cluster(program, 1, 1, tls) as [west]:
        export(east, count, "west")
        export(west, count, "east")
        cpu = cpu_s(east.pid)
        for server in (east, west):
            longest_stall_ms(server)
        started = time.monotonic()
        establish(east, west)
        wait_for_services(west, "east", count)
        wait_for_services(east, "west", count)
        stall = max(longest_stall_ms(east), longest_stall_ms(west))
        print(
            f"  {count} services each way: {time.monotonic() - started:.1f} s "
            f"(target 30), acceptor CPU {cpu_s(east.pid) - cpu:.1f} s, "
            f"longest stall {stall:.0f} ms (target 50)"
        )
        latency = change_latency_ms(east, west)
        print(f"  a check reaches a blocking query: {latency:.1f} ms (target 50)")


class EmulatedPeer:
    """A dialer that acknowledges resources and records when services arrive."""

    def __init__(self) -> None:
        self.session = Session(time.monotonic())
        self.link: Any = None
        self.arrivals: dict[str, float] = {}

    async def connect(self, text: str) -> None:
        token = decode_token(text)
        addresses = token.server_addresses or []
        peering = Peering(
            peer_id=token.peer_id,
            peer_ca_pems=token.ca,
            peer_server_name=token.server_name,
        )
        secret = await exchange_secret(
            dial, addresses, peering, token.establishment_secret
        )
        self.link = await dial(addresses[0], peering, STREAM_PATH, self)
        self.session.dial(Open(peer_id=token.peer_id, secret=secret), time.monotonic())
        self.link.send_framed(self.session.data_to_send())

    def receive(self, message: bytes) -> None:
        self.session.feed(message)
        self.session.tick(now := time.monotonic())
        while (event := self.session.next_event(now)) is not None:
            if isinstance(event, Resource):
                self.session.acknowledge(event)
                if event.type == ResourceType.SERVICE and event.body:
                    self.arrivals[event.id] = now
        self.link.send_framed(self.session.data_to_send())

    def on_end(self, status: Status, text: str) -> None:
        pass


async def _fan_out(server: SecuredAgent, tokens: list[str], count: int) -> None:
    peers = [EmulatedPeer() for _ in tokens]

    async def wait_for_all(services: int) -> float:
        await polling.until_each(
            peers, lambda peer: len(peer.arrivals) >= services, TIMEOUT_S, pause=0.01
        )
        return max(max(peer.arrivals.values()) for peer in peers)

    longest_stall_ms(server)
    for peer, token in zip(peers, tokens, strict=True):
        await peer.connect(token)
    await wait_for_all(count)
    await asyncio.sleep(1)
    for peer in peers:
        peer.arrivals.clear()
    started, cpu = time.monotonic(), cpu_s(server.pid)
    await asyncio.to_thread(server.request, *registration(0, 0, "critical"))
    elapsed = await wait_for_all(1) - started
    print(
        f"  one change reaches {len(peers)} peers: {elapsed * 1000:.0f} ms "
        f"(target 1000), CPU {(cpu_s(server.pid) - cpu) * 1000:.0f} ms, "
        f"longest stall {longest_stall_ms(server):.0f} ms"
    )
    for peer in peers:
        peer.link.end(Status.CANCELED)


def fanout(program: str, tls: Path, options: argparse.Namespace) -> None:
    if program != PYCONSUL:
        return
    names, count = [f"p{n}" for n in range(options.peers)], min(options.services, 100)
    with cluster(program, 0, 1, tls) as [server]:
        export(server, count, *names)
        tokens = [post(server, "token", {"PeerName": n})["PeeringToken"] for n in names]
        asyncio.run(_fan_out(server, tokens, count))


def failover(program: str, tls: Path, options: argparse.Namespace) -> None:
    count = min(options.services, 100)
    with cluster(program, 0, 3, tls) as east, cluster(program, 3, 3, tls) as west:
        export(east[0], count, "west")
        establish(east[0], west[0])
        wait_for_services(west[0], "east", count)
        wait_until(
            lambda: len(get(west[0], "/v1/peering/east")["PeerServerAddresses"]) == 3
        )
        for role, servers, status in (
            ("acceptor", east, "critical"),
            ("dialer", west, "warning"),
        ):
            _kill_leader(role, servers, east, west, status)


def _kill_leader(
    role: str,
    servers: list[SecuredAgent],
    east: list[SecuredAgent],
    west: list[SecuredAgent],
    status: str,
) -> None:
    def read(number: int) -> list[Any]:
        return get(west[0], f"/v1/health/service/svc-{number}?peer=east&stale")

    unchanged, address = read(1), get(servers[0], "/v1/status/leader")
    [leader] = [s for s in servers if address.endswith(f":{s.rpc_port}")]
    servers.remove(leader)
    leader.kill()
    wait_until(lambda: get(servers[0], "/v1/status/leader") not in ("", address))
    elected = time.monotonic()
    wait_until(lambda: east[0].request(*registration(0, 0, status)))
    wait_until(lambda: any(row["Checks"][0]["Status"] == status for row in read(0)))
    # An instance that was removed and imported again would have new indexes.
    print(
        f"  the {role}'s leader is killed: resumed {time.monotonic() - elected:.1f} s "
        f"after the election (target 5), imports kept: {read(1) == unchanged}"
    )


def main() -> None:
    parts = {"sync": sync, "fanout": fanout, "failover": failover}
    parser = argparse.ArgumentParser()
    parser.add_argument("parts", nargs="*", default=[*parts])
    parser.add_argument("--services", type=int, default=2000)
    parser.add_argument("--peers", type=int, default=100)
    options = parser.parse_args()
    exit_on_sigterm()
    with certificates() as tls:
        for program in filter(None, (PYCONSUL, os.environ.get("CONSUL_NEW"))):
            print(Path(program).name)
            for name in options.parts:
                try:
                    parts[name](program, tls, options)
                except TimeoutError as error:
                    print(f"  {name}: no result after {TIMEOUT_S} s {error}")


if __name__ == "__main__":
    main()
