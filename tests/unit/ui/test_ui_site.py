"""UI pages over a fake cluster: URLs, escaping, forms and live updates."""

from __future__ import annotations

import asyncio
import json
import re
import time
from typing import Any
from urllib.parse import unquote

import idle_time
import pytest
from http_fakes import FakeCaller, FakeCell, make_http_app, opened
from shared_fixtures import asyncio_only  # noqa: F401

from pyconsul.agent.listener_options import http_options
from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.http.app import HttpApp
from pyconsul.http.routing import Response
from pyconsul.types.coordinates import Coord, Coordinate, DatacenterMap
from pyconsul.types.errors import (
    AclNotFoundError,
    ConsulError,
    NoServersError,
    PermissionDeniedError,
)
from pyconsul.types.internal import ServiceDump
from pyconsul.types.messages import Reply, Row
from pyconsul.types.records import (
    CheckServiceNode,
    HealthCheck,
    Locality,
    Node,
    NodeService,
)
from pyconsul.types.timeline.records import Gap, Lane, Timeline
from pyconsul.ui import page_cache
from pyconsul.ui.rendering import Library
from pyconsul.ui.routes import add_routes
from pyconsul.ui.switcher import PARENT_PAGES

pytestmark = pytest.mark.anyio


@pytest.fixture(autouse=True)
def _no_diagnosis(monkeypatch):
    """The fake caller cannot serve the checks that start beside a slow overview."""
    monkeypatch.setattr("pyconsul.ui.diagnoses._DELAY_S", 3600)


def dump(name: str = "web", status: str = "passing") -> ServiceDump:
    check = HealthCheck(node="n1", check_id="c", status=status, output="<b>ouch")
    node, service = Node(node="n1"), NodeService(id=name, service=name)
    row = CheckServiceNode(node=node, service=service, checks=[check])
    return ServiceDump([Row(row)], [])


@pytest.fixture
def caller() -> FakeCaller:
    caller = FakeCaller()
    caller.answers["Internal.ServiceDump"] = Reply(dump(), 7, (caller.cell,))
    for method in ("Internal.Changes", "Internal.Timeline", "Override.List"):
        caller.answers[method] = ConsulError(f"rpc: can't find method {method}")
    return caller


def site(caller: FakeCaller, path: str = "/ui/", **options: Any) -> HttpApp:
    app = make_http_app(caller, **options)
    add_routes(app.routes, path)
    return app


def dumps(caller: FakeCaller) -> int:
    return [method for method, _ in caller.calls].count("Internal.ServiceDump")


async def ask(app: HttpApp, line: str, body: bytes = b"", **headers: str) -> Response:
    raw = {name.replace("_", "-").encode(): v.encode() for name, v in headers.items()}
    answer = app.handle(opened(app, line, body, raw))
    return answer if isinstance(answer, Response) else await answer


async def test_the_root_passes_a_health_probe_without_a_read(caller) -> None:
    app = site(caller, acl_enabled=True)
    assert (await ask(app, "HEAD /ui/")).status == 200
    page = await ask(app, "GET /ui/", cookie="consul-ui-token=deleted")
    assert page.status == 200
    assert b'"refresh" content="0; url=./dc1/overview"' in page.body
    assert (await ask(app, "GET /ui/index.html")).body == page.body
    assert caller.calls == []


def dashboard_config(url: str):
    settings = json.dumps({"ui_config": {"dashboard_url_templates": {"service": url}}})
    flags = parse_flags(["-dev", "-hcl", settings], AGENT_FLAGS)
    return build(flags, HostFacts("box", lambda: ["127.0.0.1"]))


async def test_a_service_links_to_its_dashboard_with_encoded_values(caller) -> None:
    url = 'https://g.test/"?s={{Service.Name}}&dc={{ Datacenter }}{{Service.Namespace}}'
    options = http_options(dashboard_config(url))
    app = site(caller, service_dashboard_url=options.service_dashboard_url)
    caller.answers["Internal.ServiceDump"] = Reply(dump("a&b c"), 7)
    for method in ("Coordinate.ListNodes", "Intention.Match"):
        caller.answers[method] = Reply([], 7)
    page = await ask(app, "GET /ui/dc1/services/a&b%20c")
    link = b'href="https://g.test/&#34;?s=a%26b%20c&amp;dc=dc1">Dashboard</a>'
    assert link in page.body
    page = await ask(site(caller), "GET /ui/dc1/services/a&b%20c")
    assert (page.status, b"Dashboard" in page.body) == (200, False)


@pytest.mark.parametrize("url", ["javascript:f()", "//g.test", "{{Service.Name}}"])
async def test_a_dashboard_without_http_is_only_a_warning(url) -> None:
    config = dashboard_config(url)
    assert not http_options(config).service_dashboard_url
    assert any("http:// or https://" in text for text in config.warnings)


@pytest.mark.parametrize("has_acls", [True, False])
async def test_with_acls_a_missing_upstream_might_be_unreadable(caller, has_acls):
    proxy = {
        "DestinationServiceName": "web",
        "DestinationServiceID": "web",
        "Upstreams": [{"DestinationName": "db"}],
    }
    sidecar = NodeService(id="p", service="p", kind="connect-proxy", proxy=proxy)
    row = Row(CheckServiceNode(node=Node(node="n1"), service=sidecar, checks=[]))
    caller.answers["Internal.ServiceDump"] = Reply(ServiceDump([*dump().rows, row], []))
    for method in ("Coordinate.ListNodes", "Intention.Match"):
        caller.answers[method] = Reply([], 7)
    page = await ask(site(caller, acl_enabled=has_acls), "GET /ui/dc1/services/web")
    assert (b"no instances that you can read<" in page.body) == has_acls
    assert (b"has no instances<" in page.body) != has_acls


async def test_addresses_are_relative_and_lead_to_consuls_pages(caller) -> None:
    app = site(caller)
    for path, location in [
        ("/ui/dc1", b"./dc1/overview"),
        ("/ui/dc2/", b"./overview"),
    ]:
        assert b"Location: %b\r\n" % location in (await ask(app, f"GET {path}")).headers
    page = await ask(app, "GET /ui/dc1/services")
    assert page.status == 200
    for link in re.findall(rb'(?:href|src|action)="([^"]*)"', page.body):
        assert link.startswith((b"../", b"?", b"#")), link
    (style,) = re.findall(rb'href="\.\./(ui\.[^"]*css)"', page.body)
    file = await ask(app, f"GET /ui/{style.decode()}")
    assert b"immutable" in file.headers
    assert (await ask(app, "GET /ui/dc1/nothing")).status == 404
    assert (await ask(app, "GET /ui/nowhere/services")).status == 404


def instances(states):
    """Return the replies for services whose instances have the given states."""
    rows, checks = [], []
    for name, statuses in states.items():
        for number, status in enumerate(statuses):
            ids = {"service_id": f"{name}-{number}", "service_name": name}
            check = HealthCheck(node=f"n{number}", check_id=name, status=status, **ids)
            service = NodeService(id=check.service_id, service=name)
            node = Node(node=check.node)
            rows.append(
                Row(CheckServiceNode(node=node, service=service, checks=[check]))
            )
            if status != "passing":
                checks.append(Row(check))
    return {
        "Internal.ServiceDump": Reply(ServiceDump(rows, []), 7),
        "Health.ChecksInState": Reply(checks, 7),
        "Catalog.ListNodes": Reply([], 7),
        "Operator.ServerHealth": PermissionDeniedError(),
        "Coordinate.ListNodes": Reply([], 7),
        "Session.List": Reply([], 7),
    }


async def test_an_outage_comes_first_among_2020_services(caller) -> None:
    states = {f"s{number:04}": ["passing", "passing"] for number in range(2020)}
    states |= {f"s{number:04}": ["warning", "passing"] for number in range(0, 2000, 40)}
    states |= {
        f"s{number:04}": ["critical", "warning"] for number in range(1, 1900, 50)
    }
    states["s2019"] = ["critical", "critical"]
    caller.answers |= instances(states)
    app = site(caller)
    for query in ("", "?sort=name", "?sort=-instances"):
        page = (await ask(app, f"GET /ui/dc1/services{query}")).body.decode()
        assert "1 down, 38 degraded, 50 with warnings" in page
        labels = re.findall(r">(Down|Degraded|1 of 2 warning)</(?:b|span)>", page)
        assert labels == ["Down"] + ["Degraded"] * 38 + ["1 of 2 warning"] * 50
    page = (await ask(app, "GET /ui/dc1/overview")).body.decode()
    assert "1 of 2,020 services is down, 38 are degraded, 50 have warnings." in page
    assert re.findall(r'<tr id="c-(s\d+)', page)[:2] == ["s2019", "s0001"]


async def test_what_the_menu_leads_to_is_there(caller) -> None:
    app = site(caller)
    page = await ask(app, "GET /ui/dc1/services")
    menu = page.body.partition(b"<nav")[2].partition(b"</nav>")[0]
    links = re.findall(r'href="\.\./([^"]*)"', menu.decode())
    assert len(links) > 5
    site_map = Library()
    for link in links:
        assert site_map.find(unquote(link.removeprefix("dc1/"))), link


async def test_the_switcher_appears_only_if_there_is_a_choice(caller) -> None:
    app = site(caller)
    assert b"switcher" not in (await ask(app, "GET /ui/dc1/services")).body
    caller.answers["Catalog.ListDatacenters"] = Reply(["dc1", "dc2"])
    page = await ask(app, "GET /ui/dc1/services?q=w&page=2")
    assert b'href="../dc2/services?q=w"' in page.body
    caller.answers["Catalog.ListDatacenters"] = NoServersError()
    page = await ask(app, "GET /ui/dc1/services?q=x")
    assert (page.status, b"switcher" in page.body) == (200, False)


def test_the_switcher_refers_to_existing_pages() -> None:
    paths = {page.path for page in Library().pages}
    assert {*PARENT_PAGES, *PARENT_PAGES.values()} <= paths


async def test_a_service_outside_the_mesh_links_to_its_routing(caller) -> None:
    caller.answers |= {"Coordinate.ListNodes": [], "Intention.Match": [[]]}
    page = await ask(site(caller), "GET /ui/dc1/services/web")
    assert b'href="../../dc1/services/web/routing"' in page.body


async def test_a_missing_timeline_has_its_reason(caller) -> None:
    caller.answers |= {"Coordinate.ListNodes": [], "Intention.Match": [[]]}
    for path in ("services/web", "changes"):
        page = await ask(site(caller), f"GET /ui/dc1/{path}")
        assert b"because the server runs Consul or an older pyconsul" in page.body
    caller.answers["Internal.Timeline"] = NoServersError()
    page = await ask(site(caller), "GET /ui/dc1/changes")
    assert b"no server has responded" in page.body
    for query in (
        "range=2y",
        "at=-1",
        "at=" + "9" * 19,
        "since=5",
        "since=1&until=999999",
    ):
        assert (await ask(site(caller), f"GET /ui/dc1/changes?{query}")).status == 400


async def test_a_gap_is_drawn_and_explained(caller) -> None:
    now, hour = time.time_ns(), 3600 * 10**9
    gaps = [Gap(start=now - 5 * hour, end=now - 3 * hour, reason="restart")]
    total = Lane(levels="p" * 144, level="p")
    caller.answers["Internal.Timeline"] = Timeline(gaps=gaps, total=total)
    page = (await ask(site(caller), "GET /ui/dc1/changes")).body.decode()
    assert "a gap of 2 h that ended" in page
    assert re.search(r'<rect class="l-n" x="11[34]" y="0" width="1[12]"', page)


async def test_an_instance_page_escapes_text_and_inherits_locality(
    caller,
) -> None:
    service = NodeService(id="a/b", service="web", port=80, meta={"<k>": "<script>"})
    node = Node(node="N1", address="::1", locality=Locality(region="eu-west"))
    row = Row(CheckServiceNode(node=node, service=service))
    caller.answers |= {"Health.ServiceNodes": [row], "Internal.NodeInfo": []}
    app = site(caller)
    page = (await ask(app, "GET /ui/dc1/services/web/instances/n1/a%252Fb")).body
    for text in (b"[::1]:80", b"eu-west", b"&lt;k&gt;", b"&lt;script&gt;"):
        assert text in page
    assert (await ask(app, "GET /ui/dc1/services/web/instances/n1/a")).status == 404


async def test_text_stays_text(caller) -> None:
    evil = '<script>"&/%2F'
    answer = Reply(dump(evil, "critical"), 7)
    caller.answers["Internal.ServiceDump"] = answer
    app = site(caller)
    page = (await ask(app, "GET /ui/dc1/services?q=%3Cscript")).body.decode()
    assert "<script>" not in page
    assert "<b>ouch" not in page
    (link,) = re.findall(r'<th scope="row"><a href="\.\./dc1/services/([^"]*)"', page)
    request = opened(app, f"GET /ui/dc1/services/{link}")
    assert request.route is not None


def test_a_page_waits_until_it_differs(caller, monkeypatch) -> None:
    monkeypatch.setattr(page_cache, "MIN_RENDER_INTERVAL_S", 0.0)
    idle_time.run(wait_for_a_different_page(caller))


async def wait_for_a_different_page(caller) -> None:
    app = site(caller)
    page = (await ask(app, "GET /ui/dc1/services")).body.decode()
    (index,) = re.findall(r'data-index="(\w+)"', page)
    held = asyncio.ensure_future(ask(app, f"GET /ui/dc1/services?index={index}"))
    also = asyncio.ensure_future(ask(app, f"GET /ui/dc1/services?index={index}"))
    await asyncio.sleep(0.01)
    caller.cell.fire()  # something else in there
    await asyncio.sleep(0.05)
    assert not held.done()
    calls = dumps(caller)
    changed = Reply(dump(status="critical"), 8, (caller.cell,))
    caller.answers["Internal.ServiceDump"] = changed
    caller.cell.fire()
    assert "1 of 1 critical" in (await held).body.decode()
    assert (await also).body == (await held).body
    assert dumps(caller) == calls + 1  # for both


async def test_a_reload_shows_what_is_true_now(caller) -> None:
    cell = FakeCell()
    caller.answers["Internal.ServiceDump"] = Reply(dump(), 7, (cell,))
    app = site(caller)
    for _ in range(2):
        assert b"1 passing" in (await ask(app, "GET /ui/dc1/services")).body
    assert dumps(caller) == 1
    caller.answers["Internal.ServiceDump"] = Reply(dump(status="warning"), 8, (cell,))
    cell.fire()
    assert b"1 of 1 warning" in (await ask(app, "GET /ui/dc1/services")).body


async def test_errors_say_what_to_do(caller) -> None:
    app = site(caller)
    caller.answers["Internal.ServiceDump"] = PermissionDeniedError()
    denied = await ask(app, "GET /ui/dc1/services")
    assert (denied.status, b"service_prefix" in denied.body) == (403, True)
    assert b"You do not have permission to see this" in denied.body
    caller.answers["Internal.ServiceDump"] = NoServersError()
    failed = await ask(app, "GET /ui/dc1/services")
    assert (failed.status, b"No known Consul servers" in failed.body) == (500, True)


async def test_the_map_of_datacenters_shows_how_each_server_is(caller) -> None:
    coordinates = [
        Coordinate(node=name, coord=Coord(vec=[at * 0.01] * 8))
        for at, name in enumerate(("s1", "s2", "s3"))
    ]
    checks = [
        HealthCheck(node="s1", check_id="web", service_id="web", status="critical"),
        HealthCheck(node="s2", check_id="serfHealth", status="critical"),
    ]
    caller.answers |= {
        "Catalog.ListDatacenters": Reply(["dc1"]),
        "Coordinate.ListDatacenters": Reply(
            [DatacenterMap(datacenter="dc1", coordinates=coordinates)]
        ),
        "Health.ChecksInState": Reply([Row(one) for one in checks], 7),
        "Operator.ReplicationStatus": PermissionDeniedError(),
    }
    page = (await ask(site(caller), "GET /ui/dc1/cluster/datacenters")).body
    drawing = page[page.index(b'class="atlas"') :]
    drawing = drawing[: drawing.index(b"</svg>")]
    assert drawing.count(b'class="passing"') == 2
    assert drawing.count(b'class="critical"') == 1


async def test_a_token_is_kept_only_by_a_form_of_our_own(caller) -> None:
    app = site(caller, acl_enabled=True)
    page = await ask(app, "GET /ui/log-in.html?next=dc1/services")
    (cookie,) = re.findall(rb"Set-Cookie: ([^;]*);([^\r]*)", page.headers)
    assert cookie[1] == b" HttpOnly; SameSite=Strict; Path=/"
    (form,) = set(re.findall(rb'name="form" value="([^"]*)"', page.body))
    kind = "application/x-www-form-urlencoded"

    async def post(fields: str, **headers: str) -> Response:
        origin = "https://consul.example"  # a proxy has another Host
        line = "POST /ui/log-in.html"
        headers |= {"content_type": kind, "origin": origin}
        headers["sec_fetch_site"] = "same-origin"
        return await ask(app, line, fields.encode(), **headers)

    fields = "token=secret&next=//evil.example/a"
    own = cookie[0].decode()
    caller.answers["ACL.TokenRead"] = Reply(None)
    for sent, with_cookie in ((fields, own), (f"{fields}&form=x", own), (fields, "")):
        refused = await post(sent, cookie=with_cookie)
        assert refused.status == 403
        assert b"Set-Cookie: consul-ui-token" not in refused.headers
    fields += f"&form={form.decode()}"
    done = await post(fields, cookie=own)
    assert done.status == 303
    assert b"Location: ./evil.example/a\r\n" in done.headers
    # With a Domain attribute, other host names would also get the token.
    assert b"ui-token=secret; HttpOnly; SameSite=Strict; Secure\r\n" in done.headers
    await ask(app, "GET /ui/dc1/services", cookie="a=b; consul-ui-token=secret")
    assert caller.calls[-1][1].token == "secret"
    caller.answers["ACL.TokenRead"] = AclNotFoundError()
    assert b"token does not exist" in (await post(fields, cookie=own)).body


async def test_a_page_that_does_not_fit_is_served_but_not_cached(caller, monkeypatch):
    monkeypatch.setattr(page_cache, "PAGE_CACHE_BYTES", 8_000)
    caller.answers["Internal.ServiceDump"] = Reply(dump(), 7, (FakeCell(),))
    app = site(caller)
    for _ in range(2):
        assert b"1 passing" in (await ask(app, "GET /ui/dc1/services")).body
    assert dumps(caller) == 2
