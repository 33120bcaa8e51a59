"""Run an agent of a three-server cluster for one conformance case.

    conformance/run.py --start 'python -m conformance_cluster follower {data}
        -http-port={http} -dns-port={dns} -serf-lan-port={serf}
        -serf-wan-port={serf_wan} -server-port={server} -grpc-port={grpc}'

``follower``: node1 is a server that does not lead. ``client``: node1 is a
client agent. All agents are in this process, so that its end is that of the
cluster. Other flags, such as ``-config-file`` of a case, go to every agent.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from functools import partial
from pathlib import Path

import polling

from pyconsul.agent.main import loop_factory
from pyconsul.testing.hosts import LoopAgents
from pyconsul.testing.settings import QUICK, Spec, settings_flag
from pyconsul_client.errors import TransportError
from pyconsul_client.oneshot import request
from pyconsul_client.options import resolve

OWN = ("-http-port", "-dns-port", "-serf-", "-server-port", "-grpc-port")
"""Flags of node1 alone."""
# What -dev would set, for agents that are not -dev.
SETTINGS = {
    "enable_debug": True,
    "ui_config": {"enabled": True},
    # A case reads by DNS what it has just written: by default Consul's DNS may
    # lag behind, on a server alone there is nothing to lag behind.
    "dns_config": {"allow_stale": False},
    "autopilot": {"server_stabilization_time": "0s"},
    "gossip_wan": QUICK["gossip_lan"],
}
ELECTION_S = 0.5
"""More than a busy machine lets the loop of all agents wait."""


async def run(kind: str, folder: Path, flags: list[str]) -> str:
    """Start the others, wait for their leader, then node1; return why it ended."""
    own = [flag for flag in flags if flag.startswith(OWN)]
    shared = [flag for flag in flags if flag not in own]
    numbers = dict(flag.lstrip("-").split("=") for flag in own)
    lan = int(numbers["serf-lan-port"])
    ports = {"serf_lan": lan, "server": int(numbers["server-port"])}
    ports |= {"http": 8500, "dns": 8600, "serf_wan": 8302}
    # Addresses that no other case has at this time.
    block = f"127.{os.getpid() % 250 + 1}.{os.getpid() // 250 % 250}"
    count = 2 if kind == "follower" else 3
    others = [f"{block}.{number}" for number in range(1, count + 1)]
    agents = LoopAgents()
    # Test agents disable the mesh with a flag, which only another flag overrides.
    shared.insert(0, settings_flag({"connect": {"enabled": wants_mesh(flags)}}))

    async def start(name: str, *own: str, ports: dict[str, int]) -> None:
        flags = [
            settings_flag(QUICK), settings_flag(SETTINGS), "-datacenter=dc1",
            f"-data-dir={folder / name}", *shared, *own,
            *(f"-retry-join={other}:{lan}" for other in others),
        ]  # fmt: skip
        log = str(folder / f"{name}.log")
        await agents.start(
            Spec(
                name=name,
                flags=tuple(flags),
                ports=ports,
                log=log,
                election_s=ELECTION_S,
            )
        )

    for number, address in enumerate(others, 1):
        await start(
            f"other{number}",
            "-server",
            f"-bootstrap-expect={count}",
            f"-bind={address}",
            f"-client={address}",
            ports=ports,
        )
    await asyncio.to_thread(await_leader, f"{others[0]}:8500")
    more = ["-server"] if kind == "follower" else []
    grpc = {"grpc": int(numbers["grpc-port"])}
    await start("node1", *own, *more, ports=grpc)
    return await polling.until_async(partial(agents.problem, "node1"), pause=0.2)


def wants_mesh(flags: list[str]) -> bool:
    """Return whether the case's configuration leaves the service mesh enabled."""
    files = [flag.split("=")[1] for flag in flags if flag.endswith("/case.json")]
    configs = [json.loads(Path(file).read_text()) for file in files]
    return all(config.get("connect", {}).get("enabled", True) for config in configs)


def await_leader(address: str) -> None:
    """Wait until the agent there knows a leader."""
    options = resolve({}, address=address)
    get = partial(request, "GET", "/v1/status/leader", options=options)
    polling.until(lambda: len(get()[2]) > 4, "a leader", ignored=TransportError)


def main() -> str:
    """Run until killed."""
    kind, data, *flags = sys.argv[1:]
    folder = Path(data)
    folder.mkdir()
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        return runner.run(run(kind, folder, flags))


if __name__ == "__main__":
    sys.exit(main())
