"""Pages of the web UI in a real browser: a row each, and what one does on them."""

from __future__ import annotations

import json
import signal
from typing import Any
from urllib.request import Request, urlopen

import pytest
from ui_browser import browser, inspect, needs_chromium, shop

__all__ = ["browser", "shop"]

pytestmark = needs_chromium


@pytest.mark.parametrize(
    "address",
    [
        "overview",
        "services",
        "services?state=critical&q=tag:none",
        "services/payments",
        "services/payments?open=payments-2",
        "nodes",
        "nodes/db-fra-a-03",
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
        ("", "overview"),
    ]:
        page.goto(shop + old)
        assert page.url == shop + new
    page.close()
