"""The login cookie reaches every port of the UI's host name, and no other name."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from ui_browser import browser, needs_chromium

__all__ = ["browser"]

pytestmark = needs_chromium

SECRET = "5e1d2b0c-7f5e-4c58-9d0f-3b8b4b1c6a11"


class EchoCookies(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/plain")
        self.end_headers()
        self.wfile.write(f"cookies: {self.headers.get('Cookie', '')}".encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def other_port():
    with ThreadingHTTPServer(("127.0.0.1", 0), EchoCookies) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()


def test_a_second_port_gets_no_token_under_another_name(browser, agents, other_port):
    acl = f'enabled = true default_policy = "deny" tokens {{ master = "{SECRET}" }}'
    agent = agents("-dev", f"-hcl=acl {{ {acl} }}")
    agent.eventually(f"/v1/acl/policies?token={SECRET}", bool)
    ui = f"http://shops.localhost:{agent.ports['http']}/ui/"
    with browser.new_context() as context:
        page = context.new_page()
        page.goto(f"{ui}log-in.html")
        page.fill("input[name=token]", SECRET)
        with page.expect_navigation():
            page.get_by_role("button", name="Log in").click()
        page.goto(f"{ui}dc1/acls/policies")
        page.get_by_role("link", name="global-management").first.wait_for()

        def received(host):
            return page.goto(f"http://{host}:{other_port}/ui/").text()

        for host in ("staging.localhost", "localhost", "127.0.0.1"):
            assert received(host) == "cookies: "
        assert SECRET in received("shops.localhost")  # The limit that the manual states
