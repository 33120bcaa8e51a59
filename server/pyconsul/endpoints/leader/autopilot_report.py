"""Describe autopilot's plan to operators: node types, upgrade progress and warnings.

The leader returns the forecast in extra fields of the ``Operator.ServerHealth`` reply,
because every supported Consul version implements that method.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from pyconsul.endpoints.leader import autopilot_rules as rules
from pyconsul.endpoints.leader.autopilot_plan import (
    Plan,
    ServerFacts,
    has_zones,
    is_older,
    missing_successors,
    plan,
    target_version,
)
from pyconsul.types.operator import (
    AutopilotConfig,
    AutopilotHealth,
    AutopilotStep,
    ServerHealth,
    UpgradeProgress,
    UpgradeStatus,
)

_FORECAST_PASSES = 8
"""The most passes that a forecast looks ahead. A whole upgrade migration takes five."""


def report(
    health: Sequence[ServerHealth],
    servers: Sequence[ServerFacts],
    config: AutopilotConfig,
    planned: Plan,
) -> AutopilotHealth:
    """Build autopilot's health report from each server's health and the current plan.

    ``health`` and ``servers`` must list the same servers in the same order.
    """
    target = target_version(servers)
    return AutopilotHealth(
        healthy=bool(health) and all(status.healthy for status in health),
        failure_tolerance=rules.failure_tolerance(health),
        servers=[
            replace(
                status,
                read_replica=facts.read_replica,
                redundancy_zone=facts.zone,
                zone_node_type=_zone_node_type(facts, servers, planned),
                upgrade_version=facts.version.text if facts.version else "",
                is_target_version=target is not None and facts.version == target,
            )
            for status, facts in zip(health, servers, strict=True)
        ],
        upgrade=UpgradeProgress(
            status=planned.status.value,
            target_version=target.text if target else "",
            message=_message(servers, planned),
        ),
        planned_changes=forecast(servers, config),
        warnings=list(_warnings(servers, config)),
    )


def _zone_node_type(
    server: ServerFacts, servers: Sequence[ServerFacts], planned: Plan
) -> str:
    if not server.zone or server.read_replica:
        return ""
    selection = planned.selection
    if server.id in selection.extra_voters:
        return "zone-extra-voter"
    chosen = [
        peer.id
        for peer in servers
        if peer.zone == server.zone and peer.id in selection.voters
    ]
    return "zone-voter" if server.id in chosen or not chosen else "zone-standby"


def forecast(
    servers: Sequence[ServerFacts], config: AutopilotConfig
) -> list[AutopilotStep]:
    """Return the changes that autopilot will make if no server's health changes."""
    by_id = {server.id: replace(server, stable=server.healthy) for server in servers}
    steps: list[AutopilotStep] = []

    def record(action: str, server_id: str, **changes: bool) -> None:
        by_id[server_id] = facts = replace(by_id[server_id], **changes)
        steps.append(AutopilotStep(action=action, id=server_id, name=facts.name))

    for _ in range(_FORECAST_PASSES):
        planned, count = plan(list(by_id.values()), config), len(steps)
        for server_id in (*planned.demote_dead, *planned.demote):
            record("demote", server_id, voter=False)
        for server_id in planned.promote:
            record("promote", server_id, voter=True)
        if planned.leader:
            by_id.update(
                {key: replace(server, leader=False) for key, server in by_id.items()}
            )
            record("transfer-leader", planned.leader, leader=True)
        if len(steps) == count:
            break
    return steps


def _message(servers: Sequence[ServerFacts], planned: Plan) -> str:
    """Explain the upgrade status and the operator's next step."""
    target = target_version(servers)
    selection = planned.selection
    if planned.status is UpgradeStatus.DISABLED:
        return (
            "Upgrade migration is disabled (disable_upgrade_migration), so versions "
            "do not affect which servers vote."
        )
    if target is None:
        return "No server has a version, so autopilot cannot detect an upgrade."
    old = _names(server for server in servers if is_older(server, target))
    match planned.status:
        case UpgradeStatus.IDLE:
            where = ", including one in each zone" if has_zones(servers) else ""
            return (
                "No upgrade is in progress. To upgrade by replacement, start "
                f"{selection.needed} servers with a version above "
                f"{target.text}{where}."
            )
        case UpgradeStatus.AWAIT_NEW_VOTERS:
            ready = sum(
                server.version == target and server.can_vote and server.healthy
                for server in servers
            )
            zones = ", ".join(selection.waiting_zones)
            return (
                f"Stable servers with version {target.text}: {ready} of "
                f"{selection.needed}. "
                + (f"Zones without one: {zones}. " if zones else "")
                + f"When there are enough, they replace {old}."
            )
        case UpgradeStatus.AWAIT_NEW_SERVERS:
            missing = ", ".join(
                f"{count} in zone {zone}" if zone else f"{count} with read_replica"
                for zone, count in sorted(missing_successors(servers).items())
            )
            return (
                "The old servers no longer vote. To keep the same redundancy, start "
                f"more servers with version {target.text}: {missing}."
            )
        case UpgradeStatus.AWAIT_SERVER_REMOVAL:
            return f"The old servers no longer vote, and you can stop them: {old}."
        case _:
            return (
                f"The servers with version {target.text} are taking over. "
                f"Do not stop {old} yet."
            )


def _warnings(servers: Sequence[ServerFacts], config: AutopilotConfig) -> Iterator[str]:
    live = [server for server in servers if not server.dead]
    capable = [server for server in live if not server.read_replica]
    if tag := config.redundancy_zone_tag:
        if names := _names(server for server in capable if not server.zone):
            yield (
                f'redundancy_zone_tag: the node_meta key "{tag}" is not set on '
                f"{names}. A server without a zone always votes."
            )
        elif (count := len({server.zone for server in capable})) % 2 == 0 or count == 1:
            yield (
                f"redundancy_zone_tag: the number of zones with a live server is "
                f"{count}. Use 3 or 5 zones for the best failure tolerance."
            )
    names = _names(server for server in live if server.version is None)
    if names and not config.disable_upgrade_migration:
        effect = "A server without a version takes no part in an upgrade migration."
        if tag := config.upgrade_version_tag:
            yield (
                f'upgrade_version_tag: the node_meta key "{tag}" is not a version such '
                f"as 1.2.3 on {names}. {effect}"
            )
        else:
            yield f"Consul or pyconsul 0.1 runs on {names}. {effect}"


def _names(servers: Iterable[ServerFacts]) -> str:
    return ", ".join(sorted(server.name or server.id for server in servers))
