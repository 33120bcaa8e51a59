"""Check the agents of a running Consul datacenter."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from pyconsul.cli.agent_client import Record
from pyconsul.cli.commands.migrate.finding import Finding, Severity, listed
from pyconsul.entry_kinds.malformed import as_map
from pyconsul.serf.consul import (
    ACLS_LEGACY,
    RAFT_VERSION,
    ROLE_SERVER,
    build_version,
    runs_consul,
)
from pyconsul.types.consul_versions import Version

Tags = Mapping[str, str]

OLDEST_MIXED = (1, 7)
_NEWEST_MIXED = (2, 1)
_MIXED_RANGE = "Consul 1.7 to 2.1"
"""The versions that can share a cluster with pyconsul."""
_TESTED = ((1, 7), (1, 10), (1, 20), (1, 22))
_OPTIONAL_CERTIFICATE = (1, 8, 1)
"""The first version whose agents can have no certificate when a server requests one."""
OTHER_VIRTUAL_IPS = (
    "Consul 1.11 to 1.15 can assign other virtual IPs than pyconsul. If you use "
    "transparent proxies, migrate with a snapshot or first upgrade these servers"
)


class Obstacle(NamedTuple):
    """A reason why servers cannot be replaced one at a time."""

    message: str
    finding: str
    """The name for ``-ignore``, or ``""`` if a pyconsul server could not join."""


def check_members(members: Mapping[str, Tags], failed: list[str]) -> Iterator[Finding]:
    """Yield migration findings for a datacenter's agents, such as unsupported versions.

    ``members`` maps each node name to its gossip tags. ``failed`` lists the names of
    the members that are down.
    """
    consul = {name: tags for name, tags in members.items() if runs_consul(tags)}
    servers = {n: tags for n, tags in consul.items() if tags.get("role") == ROLE_SERVER}
    clients = {n: tags for n, tags in consul.items() if n not in servers}
    notes = [obstacle.message for obstacle in server_obstacles(servers)]
    if servers and not notes:
        notes = [f"You can replace these servers one at a time: {listed([*servers])}"]
        if names := _versioned(consul, lambda version: version not in _TESTED):
            notes.append(
                "Rehearse the migration on a test cluster, because pyconsul was not "
                f"run with the versions of these agents: {listed(names)}"
            )
    yield from (Finding(Severity.NOTE, note) for note in notes)
    yield from check_untested(servers)
    if names := _versioned(servers, lambda version: (1, 11) <= version < (1, 16)):
        yield Finding(Severity.WARNING, f"{OTHER_VIRTUAL_IPS}: {listed(names)}")
    if names := _unmixable(clients):
        yield Finding(
            Severity.WARNING,
            f"Only client agents of {_MIXED_RANGE} are supported with pyconsul "
            f"servers. Replace these together with the servers: {listed(names)}",
        )
    if names := [n for n in failed if members[n].get("role") == ROLE_SERVER]:
        yield Finding(
            Severity.WARNING,
            f"Repair or remove the failed servers first: {listed(names)}",
        )


def check_client_certificates(
    members: Mapping[str, Tags], about: Record
) -> Iterator[Finding]:
    """Name the old Consul clients that might use TLS without a certificate.

    Gossip does not show which agents have one. ``about`` is one agent's response to
    ``/v1/agent/self``, which shows its own TLS settings.
    """
    config, running = as_map(about.get("Config")), as_map(about.get("DebugConfig"))
    # Consul 1.12 has moved the settings, and split them by protocol.
    tls = running | as_map(as_map(running.get("TLS")).get("InternalRPC"))
    is_required = tls.get("VerifyIncoming") or tls.get("VerifyIncomingRPC")
    uses_tls = any(tags.get("use_tls") == "1" for tags in members.values())
    if not uses_tls or (config.get("Server") and is_required):
        return
    is_certified_client = not config.get("Server") and (
        tls.get("CertFile") or tls.get("AutoEncryptTLS")
    )
    clients = {
        name: tags
        for name, tags in members.items()
        if runs_consul(tags)
        and tags.get("role") != ROLE_SERVER
        and (build_version(tags.get("build", "")) or ()) < _OPTIONAL_CERTIFICATE
        and not (is_certified_client and name == config.get("NodeName"))
    }
    if names := _versioned(clients, lambda _: True):
        yield Finding(
            Severity.NOTE if is_certified_client else Severity.WARNING,
            "A Consul client before 1.8.1 that uses TLS without a certificate crashes "
            "or hangs when it connects to a pyconsul server. Replace these clients "
            "before the servers, unless they have cert_file or auto_encrypt: "
            f"{listed(names)}",
        )


def check_untested(servers: Mapping[str, Tags]) -> Iterator[Finding]:
    """Yield a note if any of these Consul servers runs version 2.0 or 2.1."""
    if names := _versioned(servers, lambda version: (2, 0) <= version <= _NEWEST_MIXED):
        yield Finding(
            Severity.NOTE,
            "pyconsul was not run with any Consul 2.x. Save a snapshot, replace one "
            "follower first, and compare the data with 'pyconsul migrate status'. "
            f"Servers: {listed(names)}",
        )


def server_obstacles(servers: Mapping[str, Tags]) -> list[Obstacle]:
    """Return the reasons why Consul servers cannot be replaced one at a time."""
    untested = f"run a version other than {_MIXED_RANGE}"
    obstacles = {
        untested: _unmixable(servers),
        f"do not use raft_protocol = {RAFT_VERSION}": [
            n
            for n, tags in servers.items()
            if tags.get("raft_vsn") != str(RAFT_VERSION)
        ],
        "still use the legacy ACL system": [
            n for n, tags in servers.items() if tags.get("acls") == ACLS_LEGACY
        ],
    }
    return [
        Obstacle(
            f"Migrate with a snapshot, because these servers {reason}: {listed(names)}",
            "consul-version" if reason == untested else "",
        )
        for reason, names in obstacles.items()
        if names
    ]


def _unmixable(members: Mapping[str, Tags]) -> list[str]:
    """Return the members whose Consul version cannot share a cluster with pyconsul."""
    return _versioned(
        members, lambda version: not OLDEST_MIXED <= version <= _NEWEST_MIXED
    )


def _versioned(
    members: Mapping[str, Tags], matches: Callable[[Version], bool]
) -> list[str]:
    """Return ``name (version)`` for each member whose Consul version matches."""
    names: list[str] = []
    for name, tags in members.items():
        version = build_version(tags.get("build", "")) or (0, 0, 0)
        if matches(version[:2]):
            names.append(f"{name} ({'.'.join(map(str, version))})")
    return names
