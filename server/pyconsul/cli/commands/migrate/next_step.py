"""Choose the next safe step of a live migration, in either direction."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from pyconsul.cli.commands.migrate.comparison import Comparison
from pyconsul.cli.commands.migrate.datacenter import (
    CLIENT,
    CONSUL,
    LEADER,
    PYCONSUL,
    VOTER,
    Agent,
    Datacenter,
    absent_clients,
    dotted,
)
from pyconsul.cli.commands.migrate.finding import Finding, Severity, listed
from pyconsul.cli.commands.migrate.members import server_obstacles
from pyconsul.cli.commands.migrate.rollback import Rollback
from pyconsul.cli.commands.migrate.usage import Usage
from pyconsul.types.consul_versions import Version
from pyconsul_support.formats.host_port import join_host_port

_GRPC_TLS_TAG = "grpc_tls_port"
_TRANSFERS_SINCE = (1, 15)
"""The first Consul version with ``operator raft transfer-leader``."""


class Step(NamedTuple):
    """What the operator should do next."""

    action: str
    message: str
    node: str = ""
    """The agent to act on. For a leadership transfer, this is the new leader."""
    severity: Severity = Severity.NOTE
    finding: str = ""
    """The name with which the operator can override this obstacle, if any."""


class Evidence(NamedTuple):
    """What is known about the data of the datacenter."""

    comparison: Comparison | str
    """A string gives the reason why no servers were compared."""
    usage: Usage | None
    rollback: Rollback | None
    """``None`` while a Consul server is a Raft peer."""
    restart: Sequence[Finding] = ()
    """The findings about the queried agent's files and join addresses."""
    can_sign: bool | None = True
    """Whether the leader can issue mesh certificates, or ``None`` if it did not say."""


def next_step(
    datacenter: Datacenter, evidence: Evidence, target: str, ignored: Collection[str]
) -> tuple[Step, list[str]]:
    """Return the next step towards a datacenter that runs only the program ``target``.

    The second result lists the findings of ``ignored`` that would have prevented it.
    """
    overridden: list[str] = []
    for step in _steps(datacenter, evidence, target):
        if not step.finding or step.finding not in ignored:
            return step, overridden
        overridden.append(step.finding)
    raise AssertionError("the last step has no finding")


def _steps(datacenter: Datacenter, evidence: Evidence, target: str) -> Iterator[Step]:
    """Yield each obstacle, and finally the step that is safe without them."""
    if target == CONSUL:
        yield from _rollback_obstacles(datacenter, evidence)
    if datacenter.problems:
        reasons = "; ".join(datacenter.problems)
        yield _wait(f"Change nothing until the servers are stable: {reasons}.")
    if not isinstance(evidence.comparison, str):
        message = _repair(datacenter.peers[0])
        for difference in evidence.comparison.differences:
            yield _stop(message, difference.finding)
    if evidence.usage is not None:
        yield from _closed_port(datacenter, evidence.usage, target)
    if evidence.can_sign is False:
        text = "The leader cannot issue mesh certificates. 'pyconsul doctor' says why."
        yield _wait(text, "leader-cannot-sign")
    remaining = [agent for agent in datacenter.agents if agent.program != target]
    if servers := [agent for agent in remaining if agent.role != CLIENT]:
        yield from _server_steps(datacenter, evidence.comparison, target, servers)
    else:
        yield from _client_steps(datacenter, evidence, target)


def _client_steps(
    datacenter: Datacenter, evidence: Evidence, target: str
) -> Iterator[Step]:
    servers = listed([join_host_port(*server.address) for server in datacenter.servers])
    joining = f"check that retry_join leads to a current server: {servers}."
    if absent := absent_clients(datacenter.members, target):
        yield _wait(
            f"These client agents have not returned: {listed(absent)}. Remove retired "
            f"ones with 'pyconsul force-leave -prune NODE'. For the others, {joining}",
            "absent-clients",
        )
    if any(finding.severity != Severity.NOTE for finding in evidence.restart):
        message = f"Repair the files of {datacenter.queried}, as the Restart lines say."
        yield _stop(message, "unreadable-files", datacenter.queried)
    if remaining := [agent for agent in datacenter.agents if agent.program != target]:
        name, more = remaining[0].name, len(remaining) - 1
        message = f"Restart the client agent {name} as {target}"
        message += f", and then {more} more." if more else "."
        yield Step("replace-client", f"{message} First {joining}", name)
    else:
        yield Step("done", f"None. Every agent of {datacenter.name} runs {target}.")


def with_hand_back(
    step: Step, datacenter: Datacenter, version: Version, loses_ips: bool = False
) -> Step:
    """Offer a hand-back before the step ``add-server``, which scripts still get."""
    server = datacenter.peer(PYCONSUL)
    if server is None:
        return step
    flag = " -ignore=manual-virtual-ips" if loses_ips else ""
    message = (
        f"Hand the data back to Consul {dotted(version)} or later: on {server.name}, "
        "stop pyconsul, run 'pyconsul migrate hand-back -data-dir=DIRECTORY "
        f"-consul-version={dotted(version)}{flag}', and start Consul."
    )
    if len(datacenter.peers) > 1 and not datacenter.peer(CONSUL):
        message += (
            " If any server lacks raft/consul-backup, stop and convert all servers "
            "before you start Consul."
        )
    return step._replace(message=f"{message} Alternative: {step.message}")


def _wait(message: str, finding: str = "") -> Step:
    return Step("wait", message, severity=Severity.WARNING, finding=finding)


def _stop(message: str, finding: str = "", node: str = "") -> Step:
    return Step("stop", message, node, Severity.BLOCKER, finding)


def _repair(leader: Agent) -> str:
    # Writing a record again is no repair: a leader skips a write or deletion that
    # would not change its own data. A new server would replay the same log.
    return (
        "Remove no server that has the correct data: the servers disagree. A restore "
        "cannot repair a field that a Consul server's version lacks, and Consul loses "
        "manual virtual IPs in it, so note them first and set them again. To give "
        f"every server the data of the leader {leader.name}, pause the applications "
        "that write, and run: pyconsul snapshot save repair.snap && pyconsul snapshot "
        "restore repair.snap"
    )


def _rollback_obstacles(datacenter: Datacenter, evidence: Evidence) -> Iterator[Step]:
    rollback, usage = evidence.rollback, evidence.usage
    if rollback and rollback.losses:
        # An override would not help, because the leader keeps Consul out of Raft.
        yield _stop(f"Remove {' and '.join(rollback.losses)}, which Consul would lose.")
    if rollback and (records := rollback.unacceptable):
        yield _stop(
            "Change these records, which Consul cannot use:"
            + "".join(f"\n  {record}" for record in records),
            "unusable-records",
        )
    if usage and usage.areas:
        yield _stop(
            "Consul does not join pyconsul's network areas, so a rollback cuts the "
            f"link to {listed(usage.areas)}. First federate over the WAN pool with "
            "retry_join_wan, and then run: pyconsul operator area delete",
            "network-areas",
        )
    if names := [a.name for a in datacenter.agents if a.tags.get("segment")]:
        yield _stop(
            "Consul's community edition has no network segments. First move these "
            f"agents to the default segment: {listed(names)}.",
            "network-segments",
        )


def _closed_port(datacenter: Datacenter, usage: Usage, target: str) -> Iterator[Step]:
    """Yield an obstacle if the new servers would turn away the old ones' clients."""
    closed = [
        server.name
        for server in datacenter.servers
        if server.program == target and _GRPC_TLS_TAG not in server.tags
    ]
    clients: list[str] = []
    if usage.dialing_peers:
        clients.append(f"the peers {listed(usage.dialing_peers)} dial that port")
    # Without the port on any server, such proxies must be using another one.
    if usage.agentless_nodes and _has_grpc_tls(datacenter.servers):
        nodes = listed(usage.agentless_nodes)
        clients.append(f"the agentless proxies on {nodes} can depend on that port")
    if closed and clients:
        yield _stop(
            f"Set ports.grpc_tls (8503 in Consul) on {listed(closed)} and restart one "
            f"server at a time, because {' and '.join(clients)}.",
            "grpc-tls-port",
            closed[0],
        )


def _has_grpc_tls(servers: list[Agent]) -> bool:
    return any(_GRPC_TLS_TAG in server.tags for server in servers)


def _server_steps(
    datacenter: Datacenter, comparison: Comparison | str, target: str, old: list[Agent]
) -> Iterator[Step]:
    if target == PYCONSUL:
        for obstacle in server_obstacles({server.name: server.tags for server in old}):
            yield _stop(f"{obstacle.message}.", obstacle.finding)
    servers = datacenter.servers
    secondaries = {
        server.tags.get("dc", "")
        for server in datacenter.secondary_servers
        if server.program != target
    }
    if secondaries and len(old) == len(servers):
        names = listed([*secondaries])
        yield _wait(
            f"Replace the servers of the secondary datacenters first: {names}.",
            "secondary-datacenters",
        )
    voters = [server for server in servers if server.role in (LEADER, VOTER)]
    new_voters = [server for server in voters if server.program == target]
    leaving = min(old, key=lambda server: (server not in voters, server.role == LEADER))
    if not new_voters or (leaving in voters and not _has_spare_voter(voters)):
        message = f"Start a {target} server with an empty data_dir."
        if target == PYCONSUL and _has_grpc_tls(old):
            message += (
                " If peers or agentless proxies connect to the servers, set "
                "ports.grpc_tls, which has no default."
            )
        yield Step("add-server", message)
        return
    if isinstance(comparison, str):
        message = f"Remove no server before the data is compared: {comparison}."
        yield _wait(message, "not-compared")
    program = leaving.program.lower()
    can_transfer = leaving.program != CONSUL or leaving.version >= _TRANSFERS_SINCE
    if leaving.role == LEADER and can_transfer:
        successor = new_voters[0]
        command = f"{program} operator raft transfer-leader -id={successor.tags['id']}"
        message = f"Make {successor.name} the leader. On {leaving.name}, run: {command}"
        yield Step("transfer-leader", message, successor.name)
    else:
        message = f"On {leaving.name}, run: {program} leave"
        yield Step("remove-server", message, leaving.name)


def _has_spare_voter(voters: list[Agent]) -> bool:
    """Return whether a server was added: clusters have an odd number of voters."""
    sizes = (server.tags.get("expect", "") for server in voters)
    expected = max((int(size) for size in sizes if size.isdecimal()), default=0)
    return len(voters) % 2 == 0 and len(voters) > expected
