"""One module and one registration line add a config entry kind to the whole product.

The agent and the CLI run from a copy of the package that has only those two changes.
"""

import html
import http.client
import json
import re
import shutil
from pathlib import Path
from urllib.parse import quote, urlencode
from urllib.request import HTTPCookieProcessor, ProxyHandler, Request, build_opener

import pytest
from polling import eventually
from running_agent import RunningAgent

import pyconsul

MODULE = '''
from typing import ClassVar

from pyconsul.entry_kinds.base import Entry, check_range
from pyconsul.types.records import Duration, Record
from pyconsul.types.wire_fields import Plain


class Window(Record, frozen=True, kw_only=True):
    length: Duration = 0
    calls: int = 0


class ServiceQuota(Entry, frozen=True, kw_only=True):
    """Limits the calls to a service."""

    KIND = "service-quota"
    PURPOSE = "calls per time window"
    EXAMPLE: ClassVar[Plain] = {"Windows": [{"Length": "1m", "Calls": 60}]}
    WRITE_PERMISSION = "service"

    windows: list[Window] | None = None

    def validate(self):
        super().validate()
        for at, window in enumerate(self.windows or ()):
            check_range(f"Windows[{at}].Calls", window.calls, 100)
'''
ROOT = "root-token"
CONFIG = f"""
acl {{
  enabled = true, default_policy = "deny"
  tokens {{ initial_management = "{ROOT}" }}
}}
ui_config {{ enabled = true }}
"""


def copy_with_new_kind(directory):
    """Link to the package's modules, except for a changed copy of ``entry_kinds``."""
    source, copy = Path(pyconsul.__file__).parent, directory / "pyconsul"
    copy.mkdir()
    for path in source.iterdir():
        if path.name != "entry_kinds":
            (copy / path.name).symlink_to(path)
    kinds = shutil.copytree(source / "entry_kinds", copy / "entry_kinds")
    (kinds / "service_quota.py").write_text(MODULE)
    names = kinds / "__init__.py"
    opening = "KIND_NAMES = (\n"
    names.write_text(names.read_text().replace(opening, f'{opening}"service-quota",\n'))


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    directory = tmp_path_factory.mktemp("kind")
    copy_with_new_kind(directory)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(directory))
        patch.setenv("PYCONSUL_TEST_FORKS", "0")
        agent = RunningAgent(directory, "-dev", f"-hcl={CONFIG}")
        try:
            eventually(lambda: send(agent, "GET", "/v1/acl/token/self")[0] == 200)
            yield agent
        finally:
            agent.stop()


def send(agent, method, path, body=None, token=ROOT):
    connection = http.client.HTTPConnection(
        "127.0.0.1", agent.ports["http"], timeout=20
    )
    try:
        data = body and json.dumps(body)
        connection.request(method, path, data, {"X-Consul-Token": token})
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def quota(name, calls):
    windows = [{"Length": "1m0s", "Calls": calls}]
    return {"Kind": "service-quota", "Name": name, "Windows": windows}


def read(agent, path, token=ROOT):
    status, text = send(agent, "GET", f"/v1/config/service-quota{path}", token=token)
    assert status == 200, text
    return json.loads(text)


def test_the_api_validates_stores_filters_and_deletes_it(agent):
    status, error = send(agent, "PUT", "/v1/config", quota("api", 101))
    assert (status, error) == (500, "Windows[0].Calls must be from 0 to 100, not 101")
    status, error = send(agent, "PUT", "/v1/config", quota("api", 1) | {"Colour": 1})
    assert status == 400
    assert 'invalid config key "Colour"' in error
    for name, calls in (("api", 7), ("api-2", 8)):
        assert send(agent, "PUT", "/v1/config", quota(name, calls)) == (200, "true\n")
    assert read(agent, "/api").items() > quota("api", 7).items()
    [entry] = read(agent, "?filter=" + quote("Windows.Calls == 8"))
    assert entry["Name"] == "api-2"
    assert send(agent, "DELETE", "/v1/config/service-quota/api")[0] == 200
    assert send(agent, "GET", "/v1/config/service-quota/api")[0] == 404


def test_a_snapshot_keeps_it(agent, tmp_path):
    send(agent, "PUT", "/v1/config", quota("saved", 3))
    options = (f"-token={ROOT}", str(tmp_path / "backup.snap"))
    assert agent.run("snapshot", "save", *options).returncode == 0
    send(agent, "DELETE", "/v1/config/service-quota/saved")
    assert agent.run("snapshot", "restore", *options).returncode == 0
    assert read(agent, "/saved").items() > quota("saved", 3).items()


def test_the_cli_writes_it_from_hcl_and_reads_it(agent, tmp_path):
    file = tmp_path / "quota.hcl"
    file.write_text(
        'kind = "service-quota"\nname = "cli"\nwindows { length = "1m", calls = 5 }'
    )
    result = agent.run("config", "write", f"-token={ROOT}", str(file))
    assert result.stdout == "Config entry written: service-quota/cli\n", result.stderr
    options = (f"-token={ROOT}", "-kind=service-quota", "-name=cli")
    entry = json.loads(agent.run("config", "read", *options).stdout)
    assert entry.items() > quota("cli", 5).items()


def test_acls_apply_the_declared_permissions(agent):
    rules = 'service "own" { policy = "write" } service "seen" { policy = "read" }'
    send(agent, "PUT", "/v1/acl/policy", {"Name": "team", "Rules": rules})
    _, created = send(agent, "PUT", "/v1/acl/token", {"Policies": [{"Name": "team"}]})
    token = json.loads(created)["SecretID"]
    for name, status in (("own", 200), ("seen", 403), ("hidden", 403)):
        assert send(agent, "PUT", "/v1/config", quota(name, 1), token)[0] == status
        assert send(agent, "PUT", "/v1/config", quota(name, 2))[0] == 200
    assert [entry["Name"] for entry in read(agent, "", token)] == ["own", "seen"]
    assert send(agent, "GET", "/v1/config/service-quota/hidden", token=token)[0] == 403


def test_the_ui_offers_it_and_saves_its_example(agent):
    origin = f"http://127.0.0.1:{agent.ports['http']}"
    browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())

    def visit(path, form=None):
        headers = {"X-Consul-Token": ROOT, "Origin": origin}
        data = form and urlencode(form).encode()
        request = Request(f"{origin}/ui/dc1/{path}", data, headers)
        with browser.open(request, timeout=20) as response:
            return response.read().decode()

    assert "service-quota: calls per time window" in visit("config")
    editor = visit("config/create?kind=service-quota&name=ui")
    form = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', editor))
    form["text"] = html.unescape(re.search("<textarea.*?>(.*?)<", editor, re.S)[1])
    assert 'id="e-service-quota-ui"' in visit("config/service-quota/ui", form)
    assert read(agent, "/ui").items() > quota("ui", 60).items()
