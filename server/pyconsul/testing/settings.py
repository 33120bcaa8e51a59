"""The flags, ports and short timers of test agents."""

from __future__ import annotations

import contextlib
import json
import socket
import sys
from collections.abc import Generator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import msgspec

from pyconsul.agent.host import host_facts
from pyconsul.agent.lifecycle import node_id
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.config.model import AgentConfig

HOST = "127.0.0.1"
PORTS = ("http", "dns", "serf_lan", "serf_wan", "server")
"""The names of the ports that each test agent is given."""
_TRIES = 200
_MAPS = ("node_meta", "tagged_addresses", "response_headers", "service_ttl")
"""The objects whose keys the user chooses. Each is one setting, not a section."""
_LIST_OF = {"service": "services", "check": "checks"}

_GOSSIP: Mapping[str, Any] = {
    "gossip_interval": "20ms",
    "probe_interval": "200ms",
    "probe_timeout": "100ms",
    "suspicion_mult": 3,
}
QUICK: Mapping[str, Any] = {
    "gossip_lan": _GOSSIP,
    "gossip_wan": _GOSSIP,
    "performance": {"raft_multiplier": 1, "leave_drain_time": "10ms"},
    "leave_on_terminate": False,
    "retry_interval": "50ms",
}
"""Configuration that makes a single-machine cluster converge quickly."""


class Spec(msgspec.Struct, frozen=True, kw_only=True):
    """The name, flags and ports of a test agent to start.

    ``election_s`` is the Raft election timeout in seconds.
    """

    name: str
    flags: tuple[str, ...]
    ports: dict[str, int]
    log: str
    """The path of the agent's log file."""
    election_s: float
    data_dir: str = ""
    program: tuple[str, ...] = ()
    """The command that runs instead of this release, without ``agent``."""
    clock_offset_s: float = 0.0
    """How far the agent's system clock is ahead."""
    blocked_ports: frozenset[int] = frozenset()
    """The ports of the agents on the other side of a partition."""


def free_ports(count: int) -> list[int]:
    """Return ``count`` distinct loopback ports that are free for both TCP and UDP."""
    with reserved_ports(count) as ports:
        return ports


@contextlib.contextmanager
def reserved_ports(count: int) -> Generator[list[int]]:
    """Provide free ports, which Linux assigns to no other TCP socket meanwhile.

    Each port stays bound, but does not listen. With ``SO_REUSEADDR``, an agent can
    still listen on it. Other systems lack that rule, so they release the ports at once.
    """
    ports: list[int] = []
    with contextlib.ExitStack() as held:
        for _ in range(count + _TRIES):
            if len(ports) == count:
                break
            tcp = held.enter_context(socket.socket())
            tcp.bind((HOST, 0))
            port = int(tcp.getsockname()[1])
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            udp = socket.socket(type=socket.SOCK_DGRAM)
            with udp, contextlib.suppress(OSError):
                udp.bind((HOST, port))
                ports.append(port)
        if len(ports) < count:
            raise OSError("there are no free ports")
        if sys.platform != "linux":
            held.close()
        yield ports


def settings_flag(settings: Mapping[str, Any]) -> str:
    """Return an ``-hcl`` flag that sets the given configuration file keys."""
    return f"-hcl={json.dumps(settings)}"


def with_settings(flags: Sequence[str], settings: Mapping[str, Any]) -> tuple[str, ...]:
    """Return ``flags`` with ``settings`` in place of their earlier values.

    The agent concatenates the lists of its sources, so the earlier values must go.
    """
    kept: list[str] = []
    for flag in flags:
        old: Any = None
        if flag.startswith("-hcl={"):
            with contextlib.suppress(ValueError):
                old = json.loads(flag.removeprefix("-hcl="))
        kept.append(settings_flag(_without(old, settings)) if old else flag)
    return (*kept, settings_flag(settings))


def _without(old: Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
    given = {_LIST_OF.get(key, key): value for key, value in new.items()}
    kept: dict[str, Any] = {}
    for key, value in old.items():
        name = _LIST_OF.get(key, key)
        if name not in given:
            kept[key] = value
        elif key not in (*_MAPS, *_LIST_OF) and all(
            isinstance(one, dict) for one in (value, given[name])
        ):
            kept[key] = _without(value, given[name])
    return kept


def acl_settings(token: str) -> Mapping[str, Any]:
    """Return settings that enable ACLs with ``token`` as the management token.

    If ``token`` is empty, return no settings, so that ACLs stay disabled.
    """
    if not token:
        return {}
    # The agent also uses the token to register its node and configured services.
    names = ("initial_management", "agent", "config_file_service_registration")
    tokens = dict.fromkeys(names, token)
    return {"acl": {"enabled": True, "default_policy": "deny", "tokens": tokens}}


def arguments(spec: Spec) -> list[str]:
    """Return the flags of the ``agent`` command that ``spec`` describes."""
    ports = dict.fromkeys(("https", "grpc"), -1) | spec.ports
    return [
        f"-node={spec.name}",
        f"-bind={HOST}",
        f"-client={HOST}",
        "-log-level=INFO",
        # -dev would enable the mesh, and each agent would generate a CA root.
        settings_flag({"ports": ports, "connect": {"enabled": False}}),
        # Consul would contact HashiCorp.
        *([settings_flag({"disable_update_check": True})] if spec.program else []),
        *([f"-data-dir={spec.data_dir}"] if spec.data_dir else []),
        *spec.flags,
    ]


def configuration(spec: Spec, told: Mapping[str, Any] | None = None) -> AgentConfig:
    """Build a test agent's configuration from the name, flags and ports in ``spec``.

    If the agent uses ``auto_config``, ``told`` holds the settings that it received from
    the servers. Raises ``ConfigError`` if the configuration is invalid.
    """
    config = build(parse_flags(arguments(spec), AGENT_FLAGS), host_facts(), told)
    # Configuration files allow no timeout below a second, which is slow for tests.
    quick = replace(config.performance, raft_multiplier=spec.election_s)
    return replace(config, node_id=node_id(config), performance=quick)
