"""The catalog writes that Consul skips, because it sees no change in them."""

from __future__ import annotations

from msgspec.structs import replace

from pyconsul.types.records import HealthCheck, Node, NodeService


def with_ignored_fields[R: (Node, NodeService, HealthCheck)](new: R, old: R) -> R:
    """Return ``new`` with the values of ``old`` in the fields that Consul ignores."""
    if isinstance(old, NodeService):
        return replace(new, locality=old.locality, socket_path=old.socket_path)
    if isinstance(old, Node):
        return replace(new, node=old.node, locality=old.locality)
    return replace(
        new,
        node=old.node,
        type=old.type,
        interval=old.interval,
        timeout=old.timeout,
        exposed_port=old.exposed_port,
    )


def with_ignored_ports(
    new: NodeService, old: NodeService, *, is_marked: bool
) -> NodeService:
    """Return ``new`` with the old ``Ports`` if only their order or default differs.

    A marked command also has the default in ``Port``, where Consul sees the change.
    """
    if not (new.ports or old.ports):
        return replace(new, ports=old.ports)  # An empty list equals a missing one.
    if not (new.ports and old.ports):
        return new
    before, after = ({p.name: p.port for p in one} for one in (old.ports, new.ports))
    if before != after:
        return new
    return replace(new, ports=old.ports, port=new.port if is_marked else old.port)
