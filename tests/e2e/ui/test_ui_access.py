"""Pages about access in a real browser, of an agent that denies by default."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from typing import Any
from urllib.request import Request, urlopen

import pytest
from running_agent import RunningAgent
from ui_browser import browser, inspect, needs_chromium

__all__ = ["browser"]

pytestmark = needs_chromium

SECRET = "5e1d2b0c-7f5e-4c58-9d0f-3b8b4b1c6a11"


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The UI's address of an agent with tokens."""
    acl = f'enabled = true default_policy = "deny" tokens {{ master = "{SECRET}" }}'
    folder = tmp_path_factory.mktemp("guarded")
    agent = RunningAgent(folder, "-dev", f"-hcl=acl {{ {acl} }}")
    yield f"http://127.0.0.1:{agent.ports['http']}/ui/dc1/"
    agent.stop(signal.SIGTERM)


def cookie(address: str, secret: str = SECRET) -> dict[str, str]:
    return {"name": "consul-ui-token", "value": secret, "url": address}


def inspect_little(browser: Any, guarded: str, secret: str) -> None:
    """Look at pages with a token that may use the keys below ``shop/`` alone."""
    key = guarded.replace("ui/dc1/", "v1/kv/")
    for name in ("shop/a", "payroll/b"):
        request = Request(key + name, b"1", {"X-Consul-Token": SECRET}, method="PUT")
        urlopen(request).close()
    inspect(browser, f"{guarded}kv", [cookie(guarded, secret)])
    context = browser.new_context()
    context.add_cookies([cookie(guarded, secret)])
    page = context.new_page()
    page.goto(f"{guarded}kv?deep=yes")
    page.get_by_role("link", name="shop/a").wait_for()
    assert "payroll" not in page.content()
    page.goto(f"{guarded}nodes")
    page.get_by_text('node_prefix "" { policy = "read" }').wait_for()
    context.close()


@pytest.mark.parametrize(
    "address",
    [
        "acls/tokens",
        "acls/tokens/self?access=write&resource=key&name=a",
        "acls/policies/00000000-0000-0000-0000-000000000001",
    ],
)
def test_a_page(browser: Any, guarded: str, address: str) -> None:
    inspect(browser, guarded + address, [cookie(guarded)])


def test_a_token_is_made_asked_about_and_loses_its_policy(
    browser: Any, guarded: str
) -> None:
    context = browser.new_context(java_script_enabled=False)
    context.add_cookies([cookie(guarded)])
    page = context.new_page()
    page.goto(f"{guarded}acls/policies/create")
    page.get_by_label("Name").fill("shop")
    page.get_by_label("Rules").fill('key_prefix "shop/" { policy = "wrote" }')
    page.get_by_role("button", name="Save").click()
    page.get_by_text('has policy "wrote"').wait_for()
    page.get_by_label("Rules").fill('key_prefix "shop/" { policy = "write" }')
    page.get_by_role("button", name="Save").click()
    page.get_by_role("link", name="shop", exact=True).wait_for()
    page.goto(f"{guarded}acls/tokens/create")
    page.get_by_label("Description").fill("The shop's till")
    page.get_by_label("shop").check()
    page.get_by_role("button", name="Create").click()
    secret = page.locator("dd code").nth(1).inner_text()
    page.get_by_role("link", name="Hide").click()
    for name, answer in (
        ("shop/a", 'Allowed. Policy "shop" specifies key_prefix "shop/"'),
        ("other", 'add this rule to a policy: key "other" { policy = "write" }'),
    ):
        page.get_by_label("Access", exact=True).select_option("write")
        page.get_by_label("Name", exact=True).fill(name)
        page.get_by_role("button", name="Check").click()
        assert answer in page.get_by_role("status").last.inner_text()
    inspect_little(browser, guarded, secret)
    page.get_by_role("link", name="shop", exact=True).first.click()
    page.get_by_role("link", name="Delete…").click()
    page.get_by_text("The shop's till").wait_for()
    page.get_by_role("button", name="Delete").click()
    page.get_by_text("2 policies").wait_for()
    context.close()
