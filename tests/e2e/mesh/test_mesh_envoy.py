"""Real requests through real Envoys: into the mesh, through it, and out of it again."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from mesh_proxies.real_envoy import (
    ENVOY,
    PASSING,
    Application,
    envoys,
    fetch,
    wait_for_response,
)
from running_agent import RunningAgent, free_port

pytestmark = pytest.mark.skipif(not ENVOY.exists(), reason="Envoy is not installed")


@pytest.fixture
def applications() -> Iterator[dict[str, Application]]:
    made = {name: Application(name) for name in ("new", "old", "admin", "outside")}
    yield made
    for one in made.values():
        one.close()


@pytest.fixture
def envoy(agent: RunningAgent, tmp_path: Path) -> Iterator[Callable[..., None]]:
    """Start Envoys by ``connect envoy`` with the flags given."""
    with envoys(tmp_path, f"127.0.0.1:{agent.ports['http']}") as start:
        yield start


def sidecar(name: str, application: Application, **more: Any) -> dict[str, Any]:
    proxy = {"Port": free_port(), "Address": "127.0.0.1", "Checks": [PASSING]}
    connect = {"SidecarService": proxy}
    return {"Name": name, "Port": application.port, "Connect": connect, **more}


def test_requests_go_where_entries_send_them(
    agent: RunningAgent,
    applications: dict[str, Application],
    envoy: Callable[..., None],
) -> None:
    def put(path: str, body: Any) -> None:
        status, answer = agent.request("PUT", path, body)
        assert status == 200, answer

    def entry(kind: str, name: str, **fields: Any) -> None:
        put("/v1/config", {"Kind": kind, "Name": name, **fields})

    into, out = free_port(), free_port()
    entry("proxy-defaults", "global", Config={"protocol": "http"})
    app = applications
    service = "/v1/agent/service/register"
    put(service, sidecar("shop", app["new"]))
    put(service, {"Name": "legacy", "Port": app["old"].port, "Address": "127.0.0.1"})
    put(service, {"Name": "admin", "Port": app["admin"].port, "Address": "127.0.0.1"})
    routes = [
        {"Match": {"HTTP": {"PathPrefix": "/old/"}}, "Destination": _to("legacy")},
        {"Match": {"HTTP": {"PathPrefix": "/admin/"}}, "Destination": _to("admin")},
    ]
    entry("service-router", "shop", Routes=routes)
    splits = [{"Weight": 100, "Service": "legacy"}, {"Weight": 0, "Service": "admin"}]
    entry("service-splitter", "half", Splits=splits)
    exposed = [{"Name": "shop", "Hosts": ["shop.test"]}, {"Name": "half"}]
    listener = {"Port": into, "Protocol": "http", "Services": exposed}
    entry("ingress-gateway", "edge", Listeners=[listener])
    outside = [{"Name": "legacy"}, {"Name": "admin"}]
    entry("terminating-gateway", "exit", Services=outside)
    denied = {"Action": "deny", "HTTP": {"PathPrefix": "/secret"}}
    sources = [{"Name": "edge", "Permissions": [denied]}]
    entry("service-intentions", "admin", Sources=sources)

    ready = f"-address=127.0.0.1:{free_port()}"
    envoy("-gateway=ingress", "-register", "-service=edge", ready)
    gateway = {"Kind": "terminating-gateway", "Name": "exit", "Port": out}
    # A check that dials would find it only after some seconds.
    put(service, {**gateway, "Address": "127.0.0.1", "Checks": [PASSING]})
    envoy("-gateway=terminating")
    envoy("-sidecar-for=shop")

    wait_for_response(into, "/x", "shop.test", "new /x")  # ingress, sidecar
    wait_for_response(
        into, "/old/x", "shop.test", "old /x"
    )  # router, rewrite, the way out
    wait_for_response(into, "/x", "half.ingress.test", "old /x")  # splitter
    wait_for_response(into, "/admin/x", "shop.test", "admin /x")
    wait_for_response(into, "/admin/secret", "shop.test", "403")  # a permission
    for same in ("/admin/x/../secret", "/admin/%73ecret"):
        assert fetch(into, same, "shop.test") == "403"
    rules = {
        "MergeSlashes": True,
        "PathWithEscapedSlashesAction": "UNESCAPE_AND_FORWARD",
    }
    assert fetch(into, "/admin//secret", "shop.test") != "403"
    put(
        "/v1/config",
        {"Kind": "mesh", "HTTP": {"Incoming": {"RequestNormalization": rules}}},
    )
    for same in ("/admin//secret", "/admin/%2fsecret", "/admin/x%2F..%2Fsecret"):
        wait_for_response(into, same, "shop.test", "403")
    wait_for_response(into, "/x", "nobody.test", "404")

    entry("service-intentions", "shop", Sources=[{"Name": "edge", "Action": "deny"}])
    wait_for_response(into, "/x", "shop.test", "403")


def _to(service: str) -> dict[str, str]:
    return {"Service": service, "PrefixRewrite": "/"}
