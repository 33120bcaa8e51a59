"""A peered cluster for the web UI demo: the warehouse that ships the orders."""

from __future__ import annotations

from contextlib import ExitStack

from mesh import free_port

from pyconsul.testing import Agent, run_agent

WAIT_S = 60.0
STATUSES = {
    "inventory": ("passing", "passing", "passing"),
    "labels": ("passing", "passing"),
    "shipping": ("passing", "critical"),
}
"""The status of each instance that the warehouse exports."""


def add_peer(stack: ExitStack, shop: Agent) -> None:
    """Run the warehouse until ``stack`` closes, and export services both ways."""
    settings = {
        "datacenter": "tilburg",
        "connect": {"enabled": True},
        "ports": {"grpc_tls": free_port()},
    }
    peer = stack.enter_context(run_agent(name="warehouse-1", settings=settings))
    for name, statuses in STATUSES.items():
        for number, status in enumerate(statuses, 1):
            node = {"Node": f"depot-{number}", "Address": f"10.40.1.{number}"}
            service = {"Service": name, "Port": 8080}
            check = {"Name": name, "ServiceID": name, "Status": status}
            instance = node | {"Service": service, "Check": check}
            peer.request("PUT", "/v1/catalog/register", instance)
    peer.wait_for("/v1/connect/ca/roots", lambda roots: roots["Roots"], WAIT_S)
    token = peer.request("POST", "/v1/peering/token", {"PeerName": "shop"})
    shop.request("POST", "/v1/peering/establish", {"PeerName": "warehouse", **token})
    for agent, names, consumer in (
        (peer, STATUSES, "shop"),
        (shop, ("accounts", "catalogue"), "warehouse"),
    ):
        services = [{"Name": name, "Consumers": [{"Peer": consumer}]} for name in names]
        entry = {"Kind": "exported-services", "Name": "default", "Services": services}
        agent.request("PUT", "/v1/config", entry)
    shop.wait_for("/v1/health/service/shipping?peer=warehouse", seconds=WAIT_S)
