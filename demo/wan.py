"""WAN federation demo: when a service fails, DNS fails over to another datacenter.

Both agents run on free ports of 127.0.0.1 and are stopped at the end.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

from dnslib import DNSRecord

from pyconsul.testing import Agent, run_agent

NAME = "shop.query.consul"
TIMEOUT_S = 30.0


def say(text: str) -> None:
    """Print the heading of a demo step."""
    print(f"\n==> {text}", flush=True)


def until(what: str, is_reached: Callable[[], bool]) -> float:
    """Wait until a condition is true and return the elapsed seconds."""
    began = time.monotonic()
    while not is_reached():
        if time.monotonic() - began > TIMEOUT_S:
            sys.exit(f"demo: timed out waiting for {what}")
        time.sleep(0.02)
    return time.monotonic() - began


def look_up(agent: Agent) -> list[str]:
    """Resolve the shop's prepared query through an agent's DNS interface."""
    host, port = agent.dns_address
    reply = DNSRecord.parse(DNSRecord.question(NAME).send(host, port, timeout=5))
    return [str(record.rdata) for record in reply.rr]


def shop(agent: Agent, address: str) -> None:
    """Register the shop in an agent's datacenter."""
    check = {"CheckID": "shop", "TTL": "1h", "Status": "passing"}
    service = {"Name": "shop", "Address": address, "Port": 80, "Check": check}
    agent.request("PUT", "/v1/agent/service/register", service)


def play(here: Agent, there: Agent) -> None:
    """Run the steps of the demo."""
    say("joining the datacenters amsterdam and london")
    here.join_datacenter(there)
    here.request("PUT", "/v1/kv/greeting?dc=london", b"hello from amsterdam")
    found = there.request("GET", "/v1/kv/greeting?raw")
    say(f"the agent in amsterdam wrote a key in london: {found}")

    say("the shop runs in both datacenters; a prepared query prefers the local one")
    shop(here, "10.1.0.1")
    shop(there, "10.2.0.1")
    service = {"Service": "shop", "Failover": {"NearestN": 1}}
    here.request("POST", "/v1/query", {"Name": "shop", "Service": service})
    until("the local instance", lambda: look_up(here) == ["10.1.0.1"])
    print(f"{NAME} in amsterdam: {', '.join(look_up(here))}")

    say("the shop's health check in amsterdam fails")
    here.request("PUT", "/v1/agent/check/fail/shop")
    took = until("the failover", lambda: look_up(here) == ["10.2.0.1"])
    print(f"{NAME} in amsterdam: {', '.join(look_up(here))}, after {took:.2f} s")


def main() -> None:
    """Run the demo."""
    with (
        run_agent("-datacenter=amsterdam", name="a1") as here,
        run_agent("-datacenter=london", name="l1") as there,
    ):
        play(here, there)
    say("done; everything is stopped")


if __name__ == "__main__":
    main()
