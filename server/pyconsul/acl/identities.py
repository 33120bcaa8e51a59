"""The ACL rules that service identities and node identities grant."""

from __future__ import annotations

from pyconsul.acl.rules import Level, Rule
from pyconsul.types.acl import ACLNodeIdentity, ACLServiceIdentity

SIDECAR = "-sidecar-proxy"
_READ_ALL_SERVICES = Rule("service", "", Level.READ, prefix=True)
_READ_ALL_NODES = Rule("node", "", Level.READ, prefix=True)


def service_rules(identity: ACLServiceIdentity, datacenter: str) -> tuple[Rule, ...]:
    """Return the rules that a service identity grants in a datacenter."""
    if identity.datacenters and datacenter not in identity.datacenters:
        return ()
    name = identity.service_name
    return (
        Rule("service", name, Level.WRITE),
        Rule("service", name + SIDECAR, Level.WRITE),
        _READ_ALL_SERVICES,
        _READ_ALL_NODES,
    )


def node_rules(identity: ACLNodeIdentity, datacenter: str) -> tuple[Rule, ...]:
    """Return the rules that a node identity grants in a datacenter."""
    if identity.datacenter != datacenter:
        return ()
    return (Rule("node", identity.node_name, Level.WRITE), _READ_ALL_SERVICES)


def recovery_rules(node: str) -> tuple[Rule, ...]:
    """Return the ACL rules of an agent's recovery token.

    The agent resolves this token itself, so the token works while no server is
    available.
    """
    return (Rule("agent", node, Level.WRITE), _READ_ALL_NODES)
