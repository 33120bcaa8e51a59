"""``run_agent`` and ``run_cluster``, which start and stop test agents."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Callable, Generator, Mapping, Sequence
from pathlib import Path
from typing import Any

from pyconsul.testing.children import ChildHost
from pyconsul.testing.handles import Agent, Cluster
from pyconsul.testing.hosts import Host, ThreadHost
from pyconsul.testing.settings import (
    HOST,
    PORTS,
    QUICK,
    Spec,
    acl_settings,
    reserved_ports,
    settings_flag,
)

ELECTION_S = 0.15
_PORT_TRIES = 3
_Ports = Mapping[str, int]


@contextlib.contextmanager
def run_agent(
    *flags: str,
    name: str = "node-1",
    settings: Mapping[str, Any] | None = None,
    token: str = "",
    process: bool = False,
) -> Generator[Agent]:
    """Run a ``-dev`` agent in a thread, or in a child process if ``process`` is true.

    ``flags`` are ``pyconsul agent`` flags, and ``settings`` maps configuration file
    keys to values. If ``token`` is set, ACLs are enabled with a default deny policy,
    and ``token`` is the management token. Raises ``ConfigError`` or ``RuntimeError`` if
    the agent does not start.
    """
    with _hosts(process) as (new_host, directory):
        given = (
            "-dev",
            settings_flag({"performance": QUICK["performance"]}),
            settings_flag(acl_settings(token)),
            settings_flag(settings or {}),
            *flags,
        )

        def make(ports: Sequence[_Ports]) -> list[Agent]:
            return [
                _agent(new_host(), directory, name, True, given, ports[0], token=token)
            ]

        with _started(make, 1) as [agent]:
            yield agent


@contextlib.contextmanager
def run_cluster(
    servers: int = 3,
    clients: int = 0,
    *flags: str,
    settings: Mapping[str, Any] | None = None,
    token: str = "",
    process: bool = False,
    election_timeout: float = ELECTION_S,
) -> Generator[Cluster]:
    """Run a cluster in a thread, or in a process per agent if ``process`` is true.

    ``flags``, ``settings`` and ``token`` apply to every agent, as in ``run_agent``.
    ``election_timeout`` is the Raft election timeout in seconds; raise it on a busy
    machine. Raises ``ValueError`` if ``servers`` is less than 1.
    """
    if servers < 1 or clients < 0:
        raise ValueError(
            f"cannot run a cluster of {servers} servers and {clients} clients"
        )
    with _hosts(process) as (new_host, directory):

        def make(ports: Sequence[_Ports]) -> list[Agent]:
            return _members(
                new_host,
                directory,
                servers,
                clients,
                ports,
                (
                    settings_flag(acl_settings(token)),
                    settings_flag(settings or {}),
                    *flags,
                ),
                election_timeout,
                token,
            )

        with _started(make, servers + clients) as agents:
            yield Cluster(agents)


@contextlib.contextmanager
def _hosts(process: bool) -> Generator[tuple[Callable[[], Host], Path]]:
    """Provide a function that returns the host for a new agent, and a directory."""
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="pyconsul-"))
        if process:
            yield (
                lambda: stack.enter_context(contextlib.closing(ChildHost())),
                Path(directory),
            )
        else:
            shared = stack.enter_context(contextlib.closing(ThreadHost()))
            yield lambda: shared, Path(directory)


@contextlib.contextmanager
def _started(
    make: Callable[[Sequence[_Ports]], list[Agent]], count: int
) -> Generator[list[Agent]]:
    """Start the ``count`` agents that ``make`` creates, and wait until they are ready.

    If another process has taken one of their ports, retry with new ports.
    """
    for attempt in range(1, _PORT_TRIES + 1):
        with reserved_ports(count * len(PORTS)) as ports:
            numbers = iter(ports)
            agents = make([{key: next(numbers) for key in PORTS} for _ in range(count)])
            for agent in agents:
                agent.launch()
            try:
                # No leader is elected if a later server has failed to start.
                for number, agent in enumerate(agents, 1):
                    agent.ready(agents[number:])
            except RuntimeError as error:
                if "address already in use" not in str(error) or attempt == _PORT_TRIES:
                    raise
                for agent in agents:
                    agent.wipe()  # Its Raft and Serf files have the old ports.
                continue
            yield agents
            return


def _agent(
    host: Host,
    directory: Path,
    name: str,
    server: bool,
    flags: Sequence[str],
    ports: _Ports,
    election_s: float = ELECTION_S,
    token: str = "",
    data_dir: str = "",
) -> Agent:
    spec = Spec(
        name=name,
        flags=tuple(flags),
        ports=dict(ports),
        log=str(directory / f"{name}.log"),
        election_s=election_s,
        data_dir=data_dir,
    )
    return Agent(host, spec, server=server, token=token)


def _members(
    new_host: Callable[[], Host],
    directory: Path,
    servers: int,
    clients: int,
    ports: Sequence[_Ports],
    flags: Sequence[str],
    election_s: float,
    token: str,
) -> list[Agent]:
    """Create the ``Agent`` handles of a test cluster, without starting the agents.

    ``servers`` and ``clients`` are the numbers of agents to run. Each agent gets a
    host, a data directory under ``directory``, the command-line ``flags`` and the ACL
    token ``token``. ``election_s`` is the Raft election timeout in seconds.
    """
    names = [f"server-{number + 1}" for number in range(servers)]
    names += [f"client-{number + 1}" for number in range(clients)]
    joins = [f"-retry-join={HOST}:{own['serf_lan']}" for own in ports[:servers]]
    agents: list[Agent] = []
    for number, name in enumerate(names):
        server = number < servers
        own = joins[:number] + joins[number + 1 :] if server else joins
        kind = ["-server", f"-bootstrap-expect={servers}"] if server else []
        data = str(directory / name)
        given = [settings_flag(QUICK), *kind, *own, *flags]
        agents.append(
            _agent(
                new_host(),
                directory,
                name,
                server,
                given,
                ports[number],
                election_s,
                token,
                data,
            )
        )
    return agents
