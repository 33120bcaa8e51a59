"""Reviewing and accepting least-privilege advice in a real browser."""

import pytest
from ui_browser import browser, inspect, needs_chromium

from pyconsul.testing import run_agent
from pyconsul_client import ApiError

__all__ = ["browser"]

pytestmark = needs_chromium
ROOT = "5e1d2b0c-7f5e-4c58-9d0f-3b8b4b1c6a11"
MARKUP = "shop/<b>bold</b>"


def test_a_person_accepts_some_rules_and_the_token_is_narrowed(browser):
    settings = {"acl": {"advice": {"enabled": True}}}
    with run_agent(settings=settings, token=ROOT, process=True) as agent:
        rules = 'key_prefix "shop/" { policy = "write" }'
        agent.request("PUT", "/v1/acl/policy", {"Name": "broad", "Rules": rules})
        body = {"Description": "till", "Policies": [{"Name": "broad"}]}
        secret = agent.request("PUT", "/v1/acl/token", body)["SecretID"]
        for key in ("shop/prices", MARKUP):
            agent.request("PUT", f"/v1/kv/{key}", b"1", token=secret)
        with pytest.raises(ApiError):
            agent.request("GET", "/v1/kv/payroll", token=secret)

        ui = f"{agent.url}/ui/dc1/"
        cookies = [{"name": "consul-ui-token", "value": ROOT, "url": ui}]
        inspect(browser, f"{ui}acls/advice", cookies)
        context = browser.new_context(java_script_enabled=False)
        context.add_cookies(cookies)
        page = context.new_page()
        page.goto(f"{ui}acls/tokens")
        page.get_by_role("link", name="till").click()
        page.get_by_role("link", name="Advice").click()
        inspect(browser, page.url, cookies)
        assert rules in page.locator("tr.minus").inner_text()
        assert MARKUP in page.locator("tr.plus").first.inner_text()
        page.get_by_text('key:read "payroll"').wait_for()

        page.get_by_label('key "shop/prices"').check()
        page.get_by_label("Name of the new policy").fill("till")
        page.get_by_label("Replace the token's policies").check()
        page.get_by_role("button", name="Create policy").click()
        page.get_by_text("leave out recorded uses").wait_for()
        assert agent.request("PUT", f"/v1/kv/{MARKUP}", b"2", token=secret)
        page.get_by_label("Create the policy without these uses").check()
        page.get_by_role("button", name="Create policy").click()
        page.get_by_role("heading", name="1 rule").wait_for()
        context.close()

        assert agent.request("PUT", "/v1/kv/shop/prices", b"2", token=secret)
        with pytest.raises(ApiError, match="Permission denied"):
            agent.request("PUT", f"/v1/kv/{MARKUP}", b"3", token=secret)
