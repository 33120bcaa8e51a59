"""The ``serfHealth`` check, in which the leader records a member's gossip status."""

from __future__ import annotations

from pyconsul.state.store import StateStore
from pyconsul.types.catalog_keys import node_key
from pyconsul.types.messages import RegisterRequest
from pyconsul.types.records import HealthCheck

SERF_CHECK_ID = "serfHealth"
SERF_CHECK_NAME = "Serf Health Status"
ALIVE_OUTPUT = "Agent alive and reachable"
FAILED_OUTPUT = "Agent not live or unreachable"


def serf_check(node: str, status: str, output: str) -> HealthCheck:
    """Return the ``serfHealth`` check of a node."""
    return HealthCheck(
        node=node,
        check_id=SERF_CHECK_ID,
        name=SERF_CHECK_NAME,
        status=status,
        output=output,
    )


def critical_registration(
    datacenter: str, name: str, node_id: str, address: str, output: str
) -> RegisterRequest:
    """Return the request that makes a node's ``serfHealth`` check critical."""
    return RegisterRequest(
        datacenter=datacenter,
        id=node_id,
        node=name,
        address=address,
        check=serf_check(name, "critical", output),
        skip_node_update=True,
    )


def critical_output(state: StateStore, name: str) -> str | None:
    """Return the output of a node's ``serfHealth`` check, if the check is critical."""
    check = state.get_check(node_key(name), SERF_CHECK_ID)
    return check.output if check is not None and check.status == "critical" else None
