"""Pages of the web UI in a real browser: a row each, and what one does on them."""

from __future__ import annotations

import json
import re
import signal
from typing import Any
from urllib.request import Request, urlopen

import pytest
from ui_browser import browser, demo_module, inspect, needs_chromium, shop

__all__ = ["browser", "shop"]

pytestmark = needs_chromium
INSTANCE = "services/payments/instances/app-ams-c-03/payments-2"


@pytest.mark.parametrize(
    "address",
    [
        "overview",
        "services",
        "services?state=critical&q=tag:none",
        "services/payments",
        INSTANCE,
        "changes?service=payments",
        "cluster/log",
        "nodes",
        "nodes/db-ams-c-03",
        "nowhere",
        "../log-in.html",
        "../colours.html",
    ],
)
def test_a_page(browser: Any, shop: str, address: str) -> None:
    inspect(browser, shop + address)


def put(shop: str, path: str, body: object) -> None:
    address = shop.replace("ui/dc1/", f"v1/{path}")
    urlopen(Request(address, json.dumps(body).encode(), method="PUT")).close()


def test_a_change_comes_by_itself_and_disturbs_nothing(browser: Any, shop: str) -> None:
    page = browser.new_page()
    page.goto(f"{shop}services")
    page.get_by_text("Live", exact=True).wait_for()
    page.locator("#q").fill("half a wo")
    name = '<b>x"/%2F é'
    check = {"CheckID": "c", "ServiceID": "odd", "Status": "passing"}
    odd = {
        "Node": "odd",
        "Address": "10.0.0.1",
        "Service": {"ID": "odd", "Service": name},
    }
    put(shop, "catalog/register", odd | {"Check": check})
    link = page.get_by_role("link", name=name, exact=True)
    link.wait_for()
    put(shop, "catalog/register", odd | {"Check": check | {"Status": "critical"}})
    page.locator("tr.bad", has_text=name).wait_for()
    assert page.locator("#q").input_value() == "half a wo"
    assert page.evaluate("document.activeElement.id") == "q"
    link.click()
    page.get_by_role("heading", name=name, exact=True).wait_for()
    put(shop, "catalog/deregister", {"Node": "odd"})
    page.get_by_role("heading", name="Not found").wait_for()
    page.close()


def test_the_keyboard_leads_from_a_failure_to_its_changes(browser, shop):
    page = browser.new_page()
    page.goto(f"{shop}overview")
    timeline = page.get_by_role("region", name="Health in the last")
    timeline.get_by_role("link", name="legacy-soap").focus()
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    page.locator(".feed li", has_text="legacy-soap-1 became critical").wait_for()
    assert "changes?service=legacy-soap&at=" in page.url
    page.close()


def test_charts_have_local_times_values_and_a_range(browser, shop):
    page = browser.new_page(timezone_id="Asia/Kolkata")
    noon = 1_767_614_400  # 2026-01-05 12:00 UTC
    page.goto(f"{shop}changes?since={noon}&until={noon + 4 * 3600}")
    axis = page.locator(".axis time").all_inner_texts()
    assert re.fullmatch(r"Jan 5, (2026, )?17:30", axis[0])
    assert axis[1:] == ["18:30", "19:30", "20:30", "21:30"]

    page.goto(f"{shop}changes?range=24h")
    readout = page.locator(".readout")
    box = page.locator("#t-\\/legacy-soap .track").bounding_box()
    right, y = box["x"] + box["width"] - 1, box["y"] + 8
    page.mouse.move(right, y)
    assert readout.inner_text().startswith("legacy-soap: down")
    page.mouse.down()
    page.mouse.move(box["x"] + box["width"] / 2 + 1, y)
    page.mouse.up()
    page.wait_for_url("**since=**")
    assert selected_s(page) == 12 * 3600

    page.mouse.move(0, 0)
    page.get_by_role("group", name="Charts").focus()
    page.keyboard.press("End")
    assert readout.inner_text().startswith("legacy-soap: down")
    with page.expect_navigation():
        for key in ("Shift+ArrowLeft", "Shift+ArrowLeft", "Enter"):
            page.keyboard.press(key)
    assert selected_s(page) == 3 * 300

    # A live update keeps the reader's time zone and the tab stop.
    page.goto(f"{shop}overview")
    page.get_by_text("Live", exact=True).wait_for()
    node = {"Node": "zoned", "Address": "127.0.0.9"}
    put(shop, "catalog/register", node)
    page.locator(".feed li", has_text="zoned").wait_for()
    put(shop, "catalog/deregister", node)
    assert page.locator("[data-zone]").inner_text() == "GMT+5:30"
    assert page.locator(".zooms").get_attribute("tabindex") == "0"
    page.close()


def selected_s(page):
    since, until = re.search(r"since=(\d+)&until=(\d+)", page.url).groups()
    return int(until) - int(since)


def test_a_worse_row_is_never_quieter(browser, shop):
    page = browser.new_page()
    for path, rows in (("services", ".services tr.bad"), ("overview", ".causes .bad")):
        page.goto(shop + path)
        # The green part of the background falls as it gets redder.
        colours = page.locator(rows).evaluate_all(
            "rows => rows.map(row => getComputedStyle(row).backgroundColor)"
        )
        greens = [int(re.fullmatch(r"rgb\(\d+, (\d+), \d+\)", c)[1]) for c in colours]
        assert (greens, len(set(greens))) == (sorted(greens), 3)
    page.close()


def test_the_log_is_live(browser, shop):
    page = browser.new_page()
    page.goto(f"{shop}cluster/log?q=logged")
    page.get_by_text("Live", exact=True).wait_for()
    put(shop, "agent/service/register", {"Name": "logged"})
    page.locator(".log li", has_text="Synced service: service=logged").wait_for()
    put(shop, "agent/service/deregister/logged", None)
    page.get_by_role("link", name="Pause").click()
    page.get_by_role("link", name="Resume").wait_for()
    assert page.locator(".live").count() == 0
    page.close()


def test_the_instance_page_shows_the_whole_registration(browser, shop):
    page = browser.new_page()
    page.goto(f"{shop}services/payments")
    instances = page.get_by_role("region", name="Instances")
    instances.get_by_role("link", name="payments-2", exact=True).click()
    assert page.url == shop + INSTANCE
    for section, texts in {
        "Health checks": ("dial tcp 10.22.1.13:8180", "Disk space", "Sidecar"),
        "Addresses": ("10.22.1.13", "Port metrics 9102", "203.0.113.22:8443", "ams-c"),
        "Service mesh": ("payments-2-sidecar-proxy", "Upstream postgres at"),
        "Tags": ("pci",),
        "Metadata": ("team billing",),
    }.items():
        shown = page.get_by_role("region", name=section, exact=True).inner_text()
        assert [one for one in texts if one not in " ".join(shown.split())] == []
    page.get_by_role("link", name="payments-2-sidecar-proxy").click()
    page.get_by_role("link", name="payments-2", exact=True).click()
    assert page.url == shop + INSTANCE
    page.close()


EDGES = """rows => Object.fromEntries(rows.map(row => [
    row.firstElementChild.firstChild.textContent,
    [row, row.firstElementChild].map(one => getComputedStyle(one).boxShadow)
        .find(shadow => shadow !== "none")?.match(/rgb\\(.*\\)/)[0] ?? null]))"""
RED, AMBER = "rgb(179, 38, 30)", "rgb(133, 84, 0)"


@pytest.mark.parametrize("width", [1280, 390])
def test_the_edge_of_a_row_has_the_colour_of_its_own_state(browser, shop, width):
    page = browser.new_page(viewport={"width": width, "height": 900})
    for address, expected in {
        INSTANCE: {"GET /health": RED},
        "services/search": {"search-2": AMBER, "GET /health": AMBER},
        "services/pricing": {},
    }.items():
        page.goto(shop + address)
        edges = page.locator("tbody tr").evaluate_all(EDGES)
        assert len(edges) >= 3
        assert {name: colour for name, colour in edges.items() if colour} == expected
    page.close()


RECORD_FLASHES = """() => {
    window.flashes = []
    document.addEventListener("animationstart", ({target}) => {
        const [first] = target.getAnimations()[0].effect.getKeyframes()
        flashes.push([target.id, first.backgroundColor])
    })
}"""


def test_a_flapping_check_flashes_in_grey_and_is_one_recent_change(browser, shop):
    data = demo_module("ui_data")
    api = data.Api(shop.removesuffix("/ui/dc1/"))
    page = browser.new_page()
    page.goto(f"{shop}services/images")
    page.get_by_text("Live", exact=True).wait_for()
    page.evaluate(RECORD_FLASHES)
    # Times differ in every update, which must not make the other rows flash.
    page.locator("time").evaluate_all("all => all.forEach(one => one.append('0'))")
    data.toggle_check(api, 0)
    page.wait_for_function("() => flashes.length")
    [(row, colour)] = page.evaluate("flashes")
    assert row.endswith("images-2")
    channels = [int(one) for one in re.findall(r"\d+", colour)]
    assert max(channels) - min(channels) < 16
    for step in range(1, 6):
        data.toggle_check(api, step)
    page.goto(f"{shop}overview")
    [line] = page.locator(".feed li", has_text="images-2").all_inner_texts()
    assert re.search(r"is flapping \(6 changes in .*, now passing\)", line)
    page.close()


RULE = 'service_prefix "" { policy = "read" }'


def test_who_may_not_see_is_told_what_is_missing(browser: Any, agents: Any) -> None:
    secret = "5e1d2b0c-7f5e-4c58-9d0f-3b8b4b1c6a11"
    acl = f'enabled = true default_policy = "deny" tokens {{ master = "{secret}" }}'
    agent = agents("-dev", f"-hcl=acl {{ {acl} }}")
    address = f"http://127.0.0.1:{agent.ports['http']}/ui/dc1/services"
    inspect(browser, address)
    page = browser.new_page()
    page.goto(address)
    page.get_by_text(RULE).wait_for()
    page.get_by_label("Token").fill("wrong")
    page.get_by_role("button", name="Log in").click()
    page.get_by_text("This token does not exist").wait_for()
    page.get_by_label("Token").fill(secret)
    page.get_by_role("button", name="Log in").click()
    page.get_by_role("link", name="consul", exact=True).wait_for()
    assert page.url == address
    assert secret not in page.content() + page.evaluate("document.cookie")
    page.get_by_role("link", name="Your token").click()
    page.get_by_role("button", name="Log out").click()
    page.get_by_text(RULE).wait_for()
    page.close()


def test_a_page_outlives_its_server(browser: Any, agents: Any) -> None:
    agent = agents("-dev")
    page = browser.new_page()
    page.goto(f"http://127.0.0.1:{agent.ports['http']}/ui/dc1/nodes")
    page.get_by_text("Live", exact=True).wait_for()
    agent.stop(signal.SIGKILL)
    page.get_by_text("Disconnected, retrying").wait_for()
    page.get_by_role("link", name="n1", exact=True).first.wait_for()
    agent.start()
    page.get_by_text("Live", exact=True).wait_for()
    page.close()


def test_with_forced_colours_one_sees_what_is_chosen(browser: Any, shop: str) -> None:
    context = browser.new_context(forced_colors="active")
    page = context.new_page()
    page.goto(f"{shop}services?state=critical")
    for place, name in ((".tabs a", "background-color"), (".top li a", "border-color")):
        drawn = [
            one.evaluate(f"one => getComputedStyle(one)['{name}']")
            for one in page.locator(place).all()
        ]
        chosen = page.locator(f"{place}[aria-current]")
        mine = chosen.evaluate(f"one => getComputedStyle(one)['{name}']")
        assert drawn.count(mine) == 1
    context.close()


def test_addresses_of_consuls_own_ui(browser: Any, shop: str) -> None:
    page = browser.new_page()
    for old, new in [
        ("services/payments/topology", "services/payments#topology"),
        ("nodes/db-ams-b-02/lock-sessions", "nodes/db-ams-b-02#locks"),
        (f"{INSTANCE}/meta-data", f"{INSTANCE}#meta"),
        ("", "overview"),
    ]:
        page.goto(shop + old)
        assert page.url == shop + new
    page.close()


def test_a_live_update_keeps_the_causes_of_one_check(browser, agents):
    base = f"http://127.0.0.1:{agents('-dev').ports['http']}/ui/dc1/"

    def fail(node, service, status):
        check = {"CheckID": service, "Name": "up", "ServiceID": service}
        body = {"Node": node, "Address": "127.0.0.2", "Service": {"Service": service}}
        put(base, "catalog/register", body | {"Check": check | {"Status": status}})

    fail("a", "web", "critical")
    fail("b", "web", "warning")
    page = browser.new_page()
    page.goto(f"{base}overview")
    page.get_by_text("Live", exact=True).wait_for()
    fail("c", "other", "warning")
    page.get_by_text("There are 3 causes").wait_for()
    assert page.locator(".causes tr.critical").count() == 1
    assert page.locator(".causes tr.warning").count() == 2
    page.close()


@pytest.mark.parametrize("has_scripts", [True, False])
def test_the_root_leads_to_the_overview_behind_a_path_prefix(
    browser, shop, has_scripts
):
    root = shop.removesuffix("dc1/")
    prefixed = root.replace("/ui/", "/consul/ui/")
    context = browser.new_context(java_script_enabled=has_scripts)

    def forward(route):
        url = route.request.url.replace(prefixed, root)
        if "index=" not in url:
            route.fulfill(response=route.fetch(url=url))

    context.route(f"{prefixed}**", forward)
    page = context.new_page()
    assert page.goto(prefixed).status == 200
    page.wait_for_url(f"{prefixed}dc1/overview")
    assert page.locator("h1").inner_text()
    context.unroute_all(behavior="ignoreErrors")
    context.close()
