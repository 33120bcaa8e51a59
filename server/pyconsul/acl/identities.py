"""Identities: rules that a service's proxy or a node's agent needs, by its name."""

from __future__ import annotations

from pyconsul.acl.rules import Level, Rule
from pyconsul.types.acl import ACLNodeIdentity, ACLServiceIdentity

SIDECAR = "-sidecar-proxy"
_SEES_SERVICES = Rule("service", "", Level.READ, prefix=True)
_SEES_NODES = Rule("node", "", Level.READ, prefix=True)


def service_rules(identity: ACLServiceIdentity, datacenter: str) -> tuple[Rule, ...]:
    """Return what a service identity allows in a datacenter."""
    if identity.datacenters and datacenter not in identity.datacenters:
        return ()
    name = identity.service_name
    return (
        Rule("service", name, Level.WRITE),
        Rule("service", name + SIDECAR, Level.WRITE),
        _SEES_SERVICES,
        _SEES_NODES,
    )


def node_rules(identity: ACLNodeIdentity, datacenter: str) -> tuple[Rule, ...]:
    """Return what a node identity allows in a datacenter."""
    if identity.datacenter != datacenter:
        return ()
    return (Rule("node", identity.node_name, Level.WRITE), _SEES_SERVICES)


def recovery_rules(node: str) -> tuple[Rule, ...]:
    """Return what an agent's own recovery token allows, without any server."""
    return (Rule("agent", node, Level.WRITE), _SEES_NODES)
