"""No UI page reads or writes what ``block_endpoints`` keeps from the HTTP API."""

import re
from contextlib import closing
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from msgspec.structs import replace
from permission_agent import ROOT, Variables, seeded_agent
from permission_cases_ui import UI_CASES
from permission_interfaces import split

from pyconsul import ui
from pyconsul.calls.methods import METHODS
from pyconsul.http.app import HttpApp
from pyconsul.ui.blocked_endpoints import ENDPOINTS


class Site:
    """An agent whose UI blocks ``prefixes``. Its API stays open for the test's data."""

    def __init__(self, seeded, app):
        self.seeded, self.app, self.calls, self.prefixes = seeded, app, [], ()
        self._caller, app.caller = app.caller, self
        self._http, seeded.http = seeded.http, self._blocked_http

    def call(self, method, args):
        if self.app.options.block_endpoints:
            self.calls.append(method)
        return self._caller.call(method, args)

    def _blocked_http(self, *request):
        options = self.app.options
        self.app.options = replace(options, block_endpoints=self.prefixes)
        try:
            return self._http(*request)
        finally:
            self.app.options = options

    def send(self, prefixes, request, body=None):
        self.prefixes, self.calls = prefixes, []
        method, path = split(request, "/ui/dc1/")
        if method == "POST":
            return self.seeded.submit(path, body, ROOT).text
        return self.seeded.http(method, path, None, ROOT).text


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    apps, create = [], HttpApp.__init__

    def record(app, *args):
        apps.append(app)
        create(app, *args)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(HttpApp, "__init__", record)
        with seeded_agent(tmp_path_factory.mktemp("agent")) as seeded:
            patch.undo()
            yield Site(seeded, *apps)


@pytest.mark.parametrize("case", UI_CASES, ids=str)
def test_a_page_makes_no_call_if_the_whole_api_is_blocked(site, case):
    with closing(Variables(site.seeded)) as variables:
        request, body, shows = variables.expand([case.request, case.body, case.shows])
        text = site.send(("/v1/",), request, body)
    assert site.calls == []
    assert not text.startswith("500")
    assert not shows or shows in request or shows not in text


@pytest.mark.parametrize(
    ("prefix", "blocked", "allowed"),
    [
        ("/v1/kv/app/", "kv/app/database-url/edit", "kv/?q=a"),
        ("/v1/kv", "export/app/", "services?q=b"),
        ("/v1/health/service/orders", "services/orders?q=c", "services/billing"),
        ("/v1/acl/token", "acls/tokens?q=d", "nodes?q=d"),
        ("/v1/agent/monitor", "cluster/log?q=e", "cluster?q=e"),
    ],
)
def test_a_prefix_blocks_only_the_pages_that_need_it(site, prefix, blocked, allowed):
    text = site.send((prefix,), f"GET {blocked}")
    assert text.startswith("403")
    assert "block_endpoints" in text
    assert site.send((prefix,), f"GET {allowed}").startswith("200")


@pytest.mark.parametrize(
    ("prefix", "page", "untrue"),
    [
        ("/v1/connect", "services/orders?q=f", "by default"),
        ("/v1/internal/ui/timeline", "services/orders?q=g", "no server has responded"),
        ("/v1/kv", "search?q=database-url", "No name that you have permission"),
        ("/v1/kv", "sessions?q=", "0 locked keys"),
        ("/v1/kv", "rollouts?q=f", "No rollouts are visible"),
        ("/v1/operator/autopilot/conf", "cluster?q=f", "Dead servers"),
        ("/v1/kv", "overview?q=f", "Permission denied"),
    ],
)
def test_a_blocked_part_of_a_page_is_not_shown_as_empty(site, prefix, page, untrue):
    text = site.send((prefix,), f"GET {page}")
    assert text.startswith("200")
    assert f"blocks <code>{prefix}</code>" in text
    assert untrue not in text


@pytest.mark.parametrize("prefix", ["/v1/kv", "/v1/internal/ui/timeline"])
def test_a_page_that_lacks_no_data_has_no_notice(site, prefix):
    assert "incomplete" not in site.send((prefix,), f"GET nodes?q={len(prefix)}")


def test_the_login_page_is_complete_without_the_catalog(site):
    assert "incomplete" not in site.send(("/v1/catalog",), "GET /ui/log-in.html")


def test_a_form_does_not_write_a_blocked_key(site):
    for key, status in ("blocked/key", 404), ("other/key", 200):
        site.send(("/v1/kv/blocked/",), "POST kv/create", {"key": key, "value": "1"})
        assert site.seeded.send("GET", f"/v1/kv/{key}", None, ROOT)[0].status == status


def test_every_method_that_a_page_names_has_an_endpoint_that_exists(site):
    files = Path(ui.__file__).parent.rglob("*.py")
    named = {*re.findall(r'"(\w+\.\w+)"', "".join(map(Path.read_text, files)))}
    assert named & METHODS.keys() <= ENDPOINTS.keys() <= METHODS.keys()
    for method, path in ENDPOINTS.items():
        if isinstance(path, str):
            assert site.app.routes.find(f"/v1/{path.format(MagicMock())}"), method


def test_only_the_site_has_the_unrestricted_caller():
    root = Path(ui.__file__).parent
    users = [f.name for f in root.rglob("*.py") if "app.caller" in f.read_text()]
    assert users == ["site.py"]
