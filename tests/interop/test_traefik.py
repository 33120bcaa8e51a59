"""Traefik sends requests where our catalog and our keys say, and into the mesh."""

from __future__ import annotations

import http.client
import json
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
from foreign import Site, needs, running
from polling import eventually
from running_agent import RunningAgent, free_port

pytestmark = [pytest.mark.interop, needs("traefik")]

Ask = Callable[[str], str]


@contextmanager
def traefik(folder: Path, **providers: Any) -> Iterator[Ask]:
    """Run it; give what asks it for the page of a host."""
    port = free_port()
    # JSON is YAML, too.
    config = folder / "traefik.yml"
    settings = {
        "global": {"checkNewVersion": False, "sendAnonymousUsage": False},
        "entryPoints": {"web": {"address": f"127.0.0.1:{port}"}},
        "providers": {"providersThrottleDuration": "50ms", **providers},
    }
    config.write_text(json.dumps(settings))

    def ask(host: str) -> str:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
        try:
            connection.request("GET", "/", headers={"Host": host})
            answer = connection.getresponse()
            text = answer.read().decode()
        finally:
            connection.close()
        return text if answer.status == 200 else str(answer.status)

    with running(folder / "traefik.log", "traefik", f"--configFile={config}"):
        yield ask


def catalog(agent: RunningAgent, **more: Any) -> dict[str, Any]:
    return {
        "endpoint": {"address": f"127.0.0.1:{agent.ports['http']}", "scheme": "http"},
        "watch": True,
        "exposedByDefault": False,
        "defaultRule": "Host(`{{ .Name }}.test`)",
        **more,
    }


def service(site: Site, **more: Any) -> dict[str, Any]:
    port = site.server_port
    url = f"http://127.0.0.1:{port}/"
    return {
        "Name": "shop",
        "ID": f"shop-{port}",
        "Address": "127.0.0.1",
        "Port": port,
        "Tags": ["traefik.enable=true"],
        "Check": {"HTTP": url, "Interval": "50ms"},
        **more,
    }


@pytest.fixture
def sites() -> Iterator[list[Site]]:
    with ExitStack() as stack:
        yield [stack.enter_context(Site(text).open()) for text in ("one", "two")]


def test_healthy_instances_are_found(
    agent: RunningAgent, sites: list[Site], tmp_path: Path
) -> None:
    one, two = sites
    keys = {
        "endpoints": [f"127.0.0.1:{agent.ports['http']}"],
        "rootKey": "traefik",
    }
    agent.put("/v1/agent/service/register", service(one))
    with traefik(tmp_path, consulCatalog=catalog(agent), consul=keys) as ask:
        eventually(lambda: ask("shop.test"), "one".__eq__)
        agent.put("/v1/agent/service/register", service(two))
        eventually(lambda: ask("shop.test"), "two".__eq__)
        one.status = 503
        eventually(lambda: {ask("shop.test") for _ in range(4)}, {"two"}.__eq__)
        agent.put(f"/v1/agent/service/deregister/shop-{two.server_port}")
        eventually(lambda: ask("shop.test"), "404".__eq__)

        one.status = 200
        route = {
            "http/services/s/loadBalancer/servers/0/url": f"http://127.0.0.1:{one.server_port}",
            "http/routers/r/service": "s",
            "http/routers/r/rule": "Host(`keys.test`)",
        }
        for key, value in route.items():
            agent.put(f"/v1/kv/traefik/{key}", value.encode())
        eventually(lambda: ask("keys.test"), "one".__eq__)


def test_it_is_a_member_of_the_mesh(
    agent: RunningAgent, sites: list[Site], tmp_path: Path
) -> None:
    port = free_port()
    check = {"TCP": f"127.0.0.1:{port}", "Interval": "50ms"}
    sidecar = {"Port": port, "Check": check, "Tags": ["traefik.enable=true"]}
    shop = service(sites[0], Connect={"SidecarService": sidecar})
    agent.put("/v1/agent/service/register", shop)
    proxy = (
        *(sys.executable, "-m", "pyconsul.cli.main", "connect", "proxy"),
        f"-sidecar-for={shop['ID']}",
        f"-http-addr=127.0.0.1:{agent.ports['http']}",
    )
    mesh = catalog(agent, connectAware=True, connectByDefault=True, serviceName="edge")
    with (
        running(tmp_path / "proxy.log", *proxy),
        traefik(tmp_path, consulCatalog=mesh) as ask,
    ):
        eventually(lambda: ask("shop.test"), "one".__eq__)
        rule = "/v1/connect/intentions/exact?source=edge&destination=shop"
        agent.put(rule, {"Action": "deny"})
        eventually(lambda: ask("shop.test"), "502".__eq__)
        agent.put(rule, {"Action": "allow"})
        eventually(lambda: ask("shop.test"), "one".__eq__)
