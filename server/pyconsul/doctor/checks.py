"""The checks of ``pyconsul doctor``. ``docs/reference/doctor-checks.md`` lists them."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from dataclasses import replace
from datetime import datetime

from pyconsul.doctor import (
    anti_entropy,
    connections,
    guards,
    leases,
    mesh_settings,
    network,
    operations,
    overrides,
    peerings,
    replication,
    restore_ids,
    rollouts,
    self_tests,
    servers,
)
from pyconsul.doctor.cluster import Cluster, Root, Token, UnavailableError
from pyconsul.doctor.findings import (
    NAMES_SHOWN,
    Finding,
    Severity,
    Thresholds,
    duration,
    name_list,
    on_nodes,
)
from pyconsul.serf.consul import PYCONSUL_TAG
from pyconsul.serf.diagnostics import CRASHES_WINDOW_S, AgentReport
from pyconsul.types.durations import SECOND

_CRASH_LOOP = 3
_RENEWAL_SLACK_S = 4200
"""The leader looks only hourly whether the intermediate CA is due for renewal."""
_NEARLY_FULL = 0.8
_DISK = "raft_disk_bytes"
_DISK_FULL = 0.99
_SHORT_LIVED_S = 86400
_BACKUP_SLACK_S = 60.0
_INTERVAL_META = "backup_interval_seconds"
_TLS_PROBLEMS = {
    "verify_outgoing": "RPC calls are sent without TLS",
    "verify_incoming": "The RPC port accepts connections without a certificate",
    "verify_server_hostname": "Server names are not verified in certificates",
}
_LIMIT_FIXES = {
    _DISK: "Free disk space, or enlarge the file system of data_dir.",
    "open_files": "Raise the agent's limit on open files (LimitNOFILE in systemd).",
    "http_conns_per_client": "Raise limits.http_max_conns_per_client.",
    "rpc_conns_per_client": "Raise limits.rpc_max_conns_per_client.",
}


Check = Callable[[Cluster, Thresholds], Iterator[Finding]]


def _run_check(check: Check, cluster: Cluster, thresholds: Thresholds) -> list[Finding]:
    """Run one check and return its findings.

    If the check cannot finish, a last finding with the severity ``unknown`` gives the
    reason.
    """
    findings: list[Finding] = []
    try:
        for finding in check(cluster, thresholds):
            findings.append(finding)  # noqa: PERF402 (an error keeps earlier ones)
    except UnavailableError as error:
        findings.append(Finding("unknown", f"Not checked: {error}"))
    return findings


def _expiry(left_s: float) -> str:
    if left_s <= 0:
        return f"expired {duration(-left_s)} ago"
    return f"expires in {duration(left_s)}"


def _crash_loop(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    yield from on_nodes(
        "warning",
        [node for node, one in cluster.reports.items() if one.crashes >= _CRASH_LOOP],
        f"Agents have crashed and restarted at least {_CRASH_LOOP} times in the last "
        + duration(CRASHES_WINDOW_S),
        "Look for errors and out-of-memory kills in 'journalctl -u pyconsul' on the "
        "node. After the repair, restart the agent to clear this finding.",
    )


def _versions(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    nodes: dict[str, list[str]] = {}
    for member in cluster.alive:
        version = f"Consul {member.tags.get('build', '').partition(':')[0]}"
        if PYCONSUL_TAG in member.tags:
            version = f"pyconsul {member.tags[PYCONSUL_TAG]}"
        nodes.setdefault(version, []).append(member.name)
    if len(nodes) > 1:
        groups = "; ".join(f"{key} on {name_list(nodes[key])}" for key in sorted(nodes))
        yield Finding(
            "warning",
            f"The agents run different versions: {groups}.",
            "Finish the upgrade or migration, starting with the servers.",
        )


def _certificates(cluster: Cluster, limits: Thresholds) -> Iterator[Finding]:
    def severity(left_s: float) -> Severity:
        if left_s <= limits.expiry_s / 10:
            return "critical"
        return "warning" if left_s <= limits.expiry_s else "ok"

    yield from self_tests.explain(cluster, "certificate")
    groups: dict[tuple[Severity, str], list[str]] = {}
    for node, report in cluster.reports.items():
        if report.cert_expiry is not None:
            left_s = report.cert_expiry - limits.now
            groups.setdefault((severity(left_s), _expiry(left_s)), []).append(node)
    for (level, when), nodes in sorted(groups.items()):
        if level != "ok":
            fix = (
                "Replace the file; the agent reloads it. 'pyconsul info' on the node "
                "shows which file. See also 'pyconsul secure-init -renew'."
            )
            yield from on_nodes(level, nodes, f"A TLS or CA certificate {when}", fix)
    if (root := cluster.mesh_root) is not None:
        left_s = root.not_after.timestamp() - limits.now
        if (level := severity(left_s)) != "ok":
            fix = (
                "Rotate the root with 'pyconsul connect ca set-config'. The "
                "configuration needs a new PrivateKey, or the root stays the same."
            )
            yield Finding(level, f"The mesh CA root {_expiry(left_s)}.", fix)
        yield from _signing_certificate(root, limits.now)


def _signing_certificate(root: Root, now: float) -> Iterator[Finding]:
    """Report the intermediate CA that signs leaf certificates if it was not renewed.

    Its whole lifetime can be a few hours, so ``-expiry-warning`` does not apply.
    """
    if not root.intermediate_certs:
        return
    from pyconsul.mesh.certificates import CertificateError, certificate_info

    try:
        own, *chain = map(certificate_info, (root.root_cert, *root.intermediate_certs))
    except CertificateError:
        return
    # A cross-signed certificate has the root's key, and its expiry is harmless.
    signing = [c for c in chain if c.key_id == root.signing_key_id != own.key_id]
    if (last := max(signing, key=lambda c: c.not_after, default=None)) is None:
        return
    left_s = last.not_after / SECOND - now
    late_s = now - (last.not_before + last.not_after) / 2 / SECOND
    if left_s <= 0 or late_s > _RENEWAL_SLACK_S:
        late = f"and its renewal was due {duration(late_s)} ago"
        rejected = "so proxies reject this datacenter's leaf certificates"
        yield Finding(
            "warning" if left_s > 0 else "critical",
            f"The mesh's intermediate CA certificate {_expiry(left_s)}, "
            f"{late if left_s > 0 else rejected}.",
            "The leader renews it when it reaches the primary datacenter or Vault. "
            "Look for the cause in the leader's log.",
        )


def _is_short_lived(token: Token, limits: Thresholds) -> bool:
    """Return whether a token was meant to expire soon when it was created."""
    if token.auth_method:  # The next login replaces it.
        return True
    if token.create_time is None or token.expiration_time is None:
        return False
    end = token.expiration_time.timestamp()
    lifetime_s = round(end - token.create_time.timestamp())
    return lifetime_s <= limits.expiry_s and (
        lifetime_s <= _SHORT_LIVED_S or end - limits.now > lifetime_s / 10
    )


def _tokens(cluster: Cluster, limits: Thresholds) -> Iterator[Finding]:
    expiring = sorted(
        (
            token.expiration_time.timestamp() - limits.now,
            token.accessor_id,
            token.description,
        )
        for token in cluster.tokens
        if token.expiration_time is not None and not _is_short_lived(token, limits)
    )
    expiring = [row for row in expiring if row[0] <= limits.expiry_s]
    for left_s, accessor, description in expiring[:NAMES_SHOWN]:
        yield Finding(
            "warning",
            f'ACL token {accessor} ("{description}") {_expiry(left_s)}.',
            "If it is still needed, create a new token and give it to its users.",
        )
    if (more := len(expiring) - NAMES_SHOWN) > 0:
        fix = "Run 'pyconsul acl token list' to see them."
        yield Finding("warning", f"Additional tokens that expire soon: {more}.", fix)
    if names := cluster.conflicting_policies:
        yield Finding(
            "warning",
            "ACL policies repeat an attribute with different values, and the last one "
            f"applies even after deny: {name_list(names)}.",
            "Keep only the intended value, with 'pyconsul acl policy update'.",
        )


def _precautions(*precautions: tuple[Callable[[AgentReport], bool], str, str]) -> Check:
    """Return a check that gives advice about the agents that lack a precaution.

    Each precaution has a test that is true for such an agent, a message and a fix.
    """

    def check(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
        for is_lacking, message, fix in precautions:
            nodes = [
                node for node, report in cluster.reports.items() if is_lacking(report)
            ]
            for finding in on_nodes("warning", nodes, message, fix):
                yield replace(finding, is_advice=True)

    return check


def _lacks_tls(key: str) -> Callable[[AgentReport], bool]:
    return lambda report: key in report.tls_missing


_acls = _precautions(
    (
        lambda report: report.acl == "disabled",
        "ACLs are disabled",
        'Set acl.enabled = true. See "Enable ACLs on a running cluster" in the manual.',
    ),
    (
        lambda report: report.acl == "allow",
        "ACLs allow requests without a token",
        'Give every client a token, then set acl.default_policy = "deny".',
    ),
)
_tls = _precautions(
    *(
        (
            _lacks_tls(key),
            problem,
            f'Set tls.internal_rpc.{key} = true. See "Enable TLS on a running cluster" '
            "in the manual.",
        )
        for key, problem in _TLS_PROBLEMS.items()
    ),
    (
        _lacks_tls("https"),
        "The API accepts plain HTTP from the network",
        'Set ports.https, and set addresses.http = "127.0.0.1".',
    ),
)
_gossip_encryption = _precautions(
    (
        lambda report: report.gossip == "plaintext",
        "Gossip is not encrypted",
        "Set encrypt to a key from 'pyconsul keygen'. See \"Gossip encryption\" in the "
        "manual.",
    ),
    (
        lambda report: report.gossip == "optional",
        "Gossip encryption is not enforced",
        "Set encrypt_verify_outgoing and then encrypt_verify_incoming to true.",
    ),
)
_wan_join = _precautions(
    (
        lambda report: report.lacks_wan_join,
        "Servers without retry_join_wan cannot find the other datacenters if this "
        "datacenter is rebuilt from a snapshot",
        "Set retry_join_wan to servers of the other datacenters, which 'pyconsul "
        "members -wan' lists, and reload each server. Before a "
        "rebuild, read 'Rebuild a lost primary datacenter' in the manual.",
    ),
)


def _backup(cluster: Cluster, limits: Thresholds) -> Iterator[Finding]:
    fix = "Run 'pyconsul snapshot agent'. If you back up otherwise, use -skip=backup."
    times: list[float] = []
    intervals: list[float] = []
    for node in cluster.nodes:
        agents = [
            service
            for service in node.services or ()
            if _INTERVAL_META in (service.meta or {})
        ]
        for service in agents:
            meta = service.meta or {}
            try:
                intervals.append(float(int(meta[_INTERVAL_META])))
                if "last_backup" in meta:
                    times.append(
                        datetime.fromisoformat(meta["last_backup"]).timestamp()
                    )
            except ValueError, OverflowError:
                text = (
                    f"service {service.id} on {node.node} has invalid backup metadata"
                )
                yield Finding("unknown", f"Not checked: {text}.")
        for check in node.registered_checks:
            if check.status == "critical" and check.service_id in (
                s.id for s in agents
            ):
                output = check.output.partition("\n")[0] or "TTL expired"
                message = f"A snapshot agent on {node.node} is failing: {output}"
                repair = (
                    "Read its log. If it was killed, as in a power cut, deregister the "
                    f"service {check.service_id} on that node."
                )
                yield Finding("warning", message, repair, (node.node,))
    if not times:
        if cluster.hides_entries:
            raise UnavailableError("the token needs node:read and service:read")
        yield Finding(
            "warning", "No snapshot agent reports a backup.", fix, is_advice=True
        )
        return
    age_s = limits.now - max(times)
    most_s = limits.backup_age_s or 2 * max(intervals) + _BACKUP_SLACK_S
    if age_s > most_s:
        yield Finding(
            "warning",
            f"The last backup is {duration(age_s)} old.",
            "Check that 'pyconsul snapshot agent' is running, and read its log.",
        )


def _limits(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    for node, report in sorted(cluster.reports.items()):
        for name, (used, most) in report.limits.items():
            if most > 0 and (share := used / most) >= _NEARLY_FULL:
                is_full = name == _DISK and share >= _DISK_FULL
                yield Finding(
                    "critical" if is_full else "warning",
                    f"{node} uses {share:.0%} of the limit {name} ({used} of {most})."
                    + (" Its disk is full." if is_full else ""),
                    _LIMIT_FIXES.get(
                        name, 'Reduce the load. See "Limits" in the manual.'
                    ),
                    (node,),
                )


CHECKS: dict[str, Check] = {
    "quorum": servers.quorum,
    "elections": servers.elections,
    "lost-servers": servers.lost_servers,
    "members": network.members,
    "crash-loop": _crash_loop,
    "suspicion": network.suspicion,
    "gossip": network.gossip,
    "rpc": self_tests.rpc,
    "connections": connections.check,
    "clocks": network.clocks,
    "agent-tokens": self_tests.agent_tokens,
    "dns": self_tests.dns,
    "operations": operations.check,
    "server-errors": operations.server_errors,
    "versions": _versions,
    "certificates": _certificates,
    "tokens": _tokens,
    "acls": _acls,
    "tls": _tls,
    "openssl": servers.openssl,
    "gossip-encryption": _gossip_encryption,
    "anti-entropy": anti_entropy.compare,
    "leases": leases.check,
    "overrides": overrides.check,
    "peerings": peerings.check,
    "mesh-guards": guards.check,
    "mesh-settings": mesh_settings.check,
    "rollouts": rollouts.check,
    "replication": replication.check,
    "restore-ids": restore_ids.check,
    "wan-gateways": self_tests.wan_gateways,
    "wan-join": _wan_join,
    "backup": _backup,
    "limits": _limits,
}


def run_checks(
    cluster: Cluster, thresholds: Thresholds, skipped: Container[str] = ()
) -> dict[str, list[Finding]]:
    """Run the checks that are not ``skipped``, and return their findings by name."""
    return {
        name: _run_check(check, cluster, thresholds)
        for name, check in CHECKS.items()
        if name not in skipped
    }
