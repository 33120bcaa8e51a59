"""The cluster of ``make demo-ui``, and the datacenter switcher on it."""

import json
import re
from html import unescape
from urllib.error import HTTPError
from urllib.parse import urljoin
from urllib.request import urlopen

import pytest
from ui_browser import browser, demo_module, inspect, needs_chromium

__all__ = ["browser"]

pytestmark = needs_chromium


@pytest.fixture(scope="module")
def demo():
    with demo_module("ui").shop() as api:
        yield api


def get(demo, path):
    with urlopen(f"{demo.url}/v1/{path}") as response:
        return json.load(response)


def cookies(demo):
    return [{"name": "consul-ui-token", "value": demo.token, "url": f"{demo.url}/ui/"}]


def test_the_anonymous_token_cannot_read_secrets(demo):
    assert get(demo, "kv/config/prod/payments/provider")
    for path in ("acl/tokens", "kv/config/prod/payments/api-token"):
        with pytest.raises(HTTPError, match="403") as error:
            get(demo, path)
        error.value.close()


def test_check_output_names_the_address_of_its_instance(demo):
    for name in get(demo, "catalog/services").keys() - {"consul"}:
        for one in get(demo, f"health/service/{name}"):
            [check] = [check for check in one["Checks"] if check["ServiceID"]]
            address = f"{one['Node']['Address']}:{one['Service']['Port']}"
            assert address in check["Output"]


def test_the_switcher_opens_the_same_page_in_another_datacenter(browser, demo):
    ui = f"{demo.url}/ui/"
    demo.put("kv/config/a%20b%25%3F?dc=london", b"only in london")
    holder = {"Node": "london-1", "Name": "london's session"}
    demo.put("session/create?dc=london", holder)
    session = get(demo, "session/list")[0]["ID"]
    instance = "services/payments/instances/app-ams-c-03/payments-2"
    context = browser.new_context(java_script_enabled=False)
    context.add_cookies(cookies(demo))

    def html(url):
        return unescape(context.request.get(url).text())

    for path, target, text in [
        ("overview", "", "london-1"),
        ("services?q=pay&page=1", "services?q=pay", "app-lon-"),
        ("services/payments", "", "payments.service.london.consul"),
        ("services/payments/routing", "", "2 passing"),
        ("services/web", "", "Not found"),
        (instance, "services/payments", "app-lon-"),
        ("nodes?from=db-ams-a-01", "nodes", "db-lon-a-01"),
        ("nodes/db-ams-a-01", "nodes", "db-lon-a-01"),
        ("kv/config/", "", "only in london"),
        ("kv/config/a%20b%2525%3F/edit", "", "only in london"),
        ("sessions", "", "london's session"),
        (f"sessions/{session}", "sessions", "london's session"),
        ("intentions", "", "checkout"),
        ("config", "", "payments"),
        ("acls/policies", "", "read-only"),
        ("cluster", "", "london-1"),
        ("search?q=db-", "", "db-lon-a-01"),
    ]:
        start = f"{ui}amsterdam/{path}"
        [link] = re.findall(r'href="([^"]*)">london<', html(start).split("<nav")[0])
        assert urljoin(start, link) == f"{ui}london/{target or path}"
        assert text in html(urljoin(start, link)).split("<main")[1], path
    page = context.new_page()
    page.goto(f"{ui}nowhere/services")
    page.locator(".switcher summary").click()
    page.get_by_role("link", name="amsterdam").click()
    assert page.url == f"{ui}amsterdam/services"
    context.close()


def test_the_demo_fills_its_pages(demo):
    def html(path):
        with urlopen(f"{demo.url}/ui/amsterdam/{path}") as response:
            return response.read().decode()

    atlas = html("nodes").partition('class="atlas"')[2]
    assert len(re.findall(r'class="(?:passing|warning|critical)"', atlas)) >= 21
    # An instance fails since its node's check failed.
    kafka = re.search(r'<tr id="i-kafka-1".*', html("nodes/queue-ams-b-02"))[0]
    assert ">3 h</time>" in kafka
    assert "<mark>80</mark>" in html("kv/config/?do=history")
    assert "SMTP_PORT" in html("rollouts/rollouts%252Fmailer")
    assert "1 of 2 critical" in html("peers/warehouse")
    assert html("changes").count(">payments-2</a> was updated") == 1


def test_a_page_with_the_switcher(browser, demo):
    inspect(browser, f"{demo.url}/ui/london/services/payments", cookies(demo))
