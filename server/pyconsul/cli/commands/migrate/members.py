"""Check the agents of a running Consul datacenter."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from pyconsul.cli.commands.migrate.finding import Finding, Severity, listed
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
