"""The checks that explain the failures of the agents' self-tests."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from pyconsul.doctor.cluster import Cluster
from pyconsul.doctor.findings import (
    NAMES_SHOWN,
    Finding,
    Severity,
    Thresholds,
    on_nodes,
)
from pyconsul.serf.diagnostics import Failure


class Explanation(NamedTuple):
    """The wording of a finding. ``{}`` stands for the failure's detail."""

    severity: Severity
    message: str
    fix: str


_JOIN_FIX = (
    "Check retry_join, the gossip encryption key (encrypt) and the network to port "
    "8301."
)
_KEY_FIX = (
    "Either agent can be the wrong one; 'pyconsul members' shows which is outside the "
    "cluster. Give it the key from 'pyconsul keyring -list' in encrypt, move "
    "serf/local.keyring and, on a server, serf/remote.keyring out of its data_dir, and "
    "restart it."
)
_GATEWAY_FIX = (
    "Run 'pyconsul connect envoy -gateway=mesh -register -expose-servers' in that "
    "datacenter."
)
CLIENT_CERTIFICATE_FIX = (
    "Give the agent a valid certificate from a CA that the servers trust. With "
    "auto_encrypt, check its agent token, and restart it if it gets no new certificate."
)
_EXPLANATIONS = {
    ("token", "invalid"): Explanation(
        "critical",
        "The token acl.tokens.{} was deleted, has expired or never existed",
        "If the primary datacenter has lost its data, restore that. Otherwise, create "
        "a token, and set it with 'pyconsul acl set-agent-token {} TOKEN' on each "
        "node or in the agents' configuration.",
    ),
    ("token", "denied"): Explanation(
        "warning",
        "The agent token is not set or lacks node:write, so agents cannot update their "
        "own node",
        "Create a token with 'pyconsul acl token create -node-identity=NODE:DC', and "
        "set it with 'pyconsul acl set-agent-token agent TOKEN'.",
    ),
    ("dns", "denied"): Explanation(
        "critical",
        "DNS lookups return nothing, because the DNS token lacks {}:read",
        "Run 'pyconsul acl token create -templated-policy=builtin/dns' "
        "and set the token with 'pyconsul acl set-agent-token dns TOKEN'.",
    ),
    ("dns", "error"): Explanation(
        "critical",
        "A DNS lookup of {}",
        "Fix the findings of the agent-tokens, rpc and quorum checks. If there are "
        "none, read the agent's log.",
    ),
    ("dns", "no-response"): Explanation(
        "critical",
        "A DNS lookup gets no response from {}",
        "Fix the findings of the rpc check. If there are none, allow UDP to that port "
        "in the node's firewall.",
    ),
    ("rpc", "no-servers"): Explanation("critical", "No server is known", _JOIN_FIX),
    ("rpc", "no-leader"): Explanation(
        "critical",
        "No leader is known",
        "Fix the findings of the quorum check, and allow TCP to port 8300 between all "
        "servers.",
    ),
    ("rpc", "rate-limit"): Explanation(
        "warning",
        "RPC calls are rejected by a rate limit",
        "Reduce the load, or raise limits.rpc_rate or limits.request_limits.",
    ),
    ("rpc", "error"): Explanation(
        "critical",
        "RPC calls to the servers fail ({})",
        "Allow TCP to port 8300 of the servers, and check that they are running.",
    ),
    ("rpc", "closed"): Explanation(
        "critical",
        "The servers accept RPC connections and then close them ({})",
        "A server does this if it rejects the agent's client certificate, or if only "
        f"one side uses TLS; its log has the reason. {CLIENT_CERTIFICATE_FIX}",
    ),
    ("rpc", "tls"): Explanation(
        "critical",
        "RPC calls to the servers fail in the TLS handshake ({})",
        "Check that the agent and the servers have the same CA in ca_file, and valid "
        "certificates from that CA.",
    ),
    ("certificate", "name"): Explanation(
        "critical",
        "A server's certificate is not valid for {}, so agents cannot open new "
        "connections to it",
        "Replace cert_file and key_file with a server certificate for this datacenter "
        "and domain. The agent reloads them.",
    ),
    ("registration", "denied"): Explanation(
        "critical",
        "The catalog is outdated, because ACLs deny the registration of {}",
        "Register again with a valid token that has service:write, or node:write for a "
        "node check. The agent's log shows the missing permission.",
    ),
    ("registration", "script"): Explanation(
        "warning",
        "Script checks from the API do not run, because enable_script_checks is off: "
        "{}",
        "Define each check in a configuration file under the same ID, register it with "
        "another type, or remove it with PUT /v1/agent/check/deregister/ID. The "
        "agent's log lists all.",
    ),
    ("gossip", "key"): Explanation(
        "warning",
        "An agent at {} has a wrong or missing gossip encryption key, and was rejected",
        _KEY_FIX,
    ),
    ("gossip", "conflict"): Explanation(
        "warning",
        "A joining agent was rejected ({})",
        "Give each agent a unique node_name and node ID, and the right datacenter. If "
        "a machine was cloned, delete node-id in the data_dir of the clone only.",
    ),
    ("gossip", "join"): Explanation(
        "critical", "Joining the cluster fails ({})", _JOIN_FIX
    ),
    ("gossip", "join-key"): Explanation(
        "critical",
        "Joining the cluster fails because of a wrong or missing gossip encryption key",
        _KEY_FIX,
    ),
    ("wan-gateways", "no-local-gateway"): Explanation(
        "critical",
        "This datacenter has no healthy mesh gateway for WAN federation",
        _GATEWAY_FIX,
    ),
    ("wan-gateways", "no-remote-gateway"): Explanation(
        "critical",
        "No healthy mesh gateway of the datacenter {} is known",
        f"{_GATEWAY_FIX} If it runs, see 'pyconsul operator replication' in the "
        "secondary datacenters.",
    ),
    ("wan-gateways", "error"): Explanation(
        "warning",
        "A connection to another datacenter failed ({})",
        "Check that the gateways of both datacenters run and reach each other's WAN "
        "address, and that all servers trust the same CA.",
    ),
}
_UNKNOWN = Explanation("warning", "A self-test fails ({})", "Read the agent's log.")


def explanation(failure: Failure) -> Explanation:
    """Return the severity, the message and the fix for a failure."""
    key, detail = (failure.test, failure.cause), failure.detail
    lower = detail.lower()
    if key == ("rpc", "error") and any(
        w in lower for w in ("certificate", "tls", "ssl")
    ):
        key = "rpc", "tls"
    elif key == ("rpc", "error") and detail.endswith(": EOF"):
        key = "rpc", "closed"
    elif key == ("gossip", "join") and "crypt" in lower:
        key = "gossip", "join-key"
    elif key not in _EXPLANATIONS:  # The agent runs a newer version.
        detail = f"{failure.cause} {detail}".strip()
    severity, message, fix = _EXPLANATIONS.get(key, _UNKNOWN)
    # Only the IDs of services and checks are ever hidden from a token.
    detail = detail or "services or checks"
    return Explanation(severity, message.format(detail), fix.format(detail))


def explain(cluster: Cluster, test: str) -> Iterator[Finding]:
    """Yield a finding for each way in which the self-test ``test`` fails."""
    nodes: dict[Explanation, set[str]] = {}
    for node, report in cluster.reports.items():
        for failure in report.failures:
            if failure.test == test:
                nodes.setdefault(explanation(failure), set()).add(node)
    ordered = sorted(nodes)
    for explained in ordered[:NAMES_SHOWN]:
        severity, message, fix = explained
        yield from on_nodes(severity, nodes[explained], f"{message}. Reported by", fix)
    yield from on_nodes(
        "warning",
        {node for explained in ordered[NAMES_SHOWN:] for node in nodes[explained]},
        "Additional failures are reported by",
        "Fix the other findings, and run the checks again.",
    )


def agent_tokens(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Find the agents whose own ACL tokens do not work."""
    return explain(cluster, "token")


def dns(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Find the agents whose DNS interface does not work."""
    return explain(cluster, "dns")


def rpc(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Find the agents that cannot reach a server, or that know no leader."""
    return explain(cluster, "rpc")


def wan_gateways(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Find the servers that cannot reach other datacenters through mesh gateways."""
    return explain(cluster, "wan-gateways")
