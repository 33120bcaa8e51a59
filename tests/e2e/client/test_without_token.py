"""The tools without a token, on an agent whose default policy is ``deny``."""

import json
import subprocess

import pytest
from acl_tenants import AGENTS, BIN, MANAGEMENT, Tenant, running, until

ANONYMOUS = "acl/token/00000000-0000-0000-0000-000000000002"


@pytest.fixture(scope="module", params=AGENTS)
def address(request, tmp_path_factory):
    yield from running(request.param, tmp_path_factory.mktemp("trust"))


@pytest.fixture(params=["anonymous"])
def tenant(request, address, tmp_path, monkeypatch):
    """Data whose policy belongs to the anonymous token, or to the default token."""
    made = Tenant(address, tmp_path / "token")
    made.add("a1")
    monkeypatch.setenv("CONSUL_HTTP_ADDR", address)
    monkeypatch.chdir(tmp_path)
    policies = [{"Name": made.name}] * (request.param == "anonymous")
    made.api("PUT", ANONYMOUS, {"Policies": policies})
    token = made.token_file.read_text() if request.param == "default" else ""
    words = "acl", "set-agent-token", f"-token={MANAGEMENT}", "default", token
    assert run("pyconsul", *words).returncode == 0
    return made


def run(program, *words):
    return subprocess.run([BIN / program, *words], capture_output=True, text=True)


def render(tenant, tmp_path, lookups, *flags):
    text = lookups.replace("N", repr(tenant.name))
    (tmp_path / "in.j2").write_text(f"{{{{ ({text}) | length }}}}")
    done = run("pyconsul-template", "-once", "-template=in.j2:file", *flags)
    output = next((path.read_text() for path in tmp_path.glob("file")), None)
    assert done.returncode == (0 if output else 14), done.stderr
    assert output or "-consul-token-file" in done.stderr
    return output


@pytest.mark.parametrize(
    ("without", "lookups", "flag", "output"),
    [
        ("key service node", "ls(N) + service(N) + services()", "", None),
        ("node", "service(N)", "", None),
        ("service", "services() + datacenters(true)", "", None),
        ("node", "nodes()", "", None),
        ("service", "services()", "-keep-hidden=false", "0"),
        ("service", "service(N)", "-keep-hidden=false", "0"),
        ("service", "service(N) + ls(N)", "", None),
        ("service", "service(N) + ls(N)", "-keep-hidden=false", "1"),
        ("", "service(N ~ '-none') + ls(N ~ '/none')", "", "0"),
        ("service", "service(N) + ls(N)", "-error-on-denied-lookup", None),
        ("", "service(N ~ '-none')", "-error-on-denied-lookup", "0"),
    ],
)
def test_a_single_render_fails_for_an_unreadable_list(
    tenant, tmp_path, without, lookups, flag, output
):
    tenant.allow("", without)
    assert render(tenant, tmp_path, lookups, *flag.split()) == output


@pytest.mark.parametrize(
    "other", ["ls(N ~ '/none')", "[key(N ~ '/none', '')]", "[file('token')]"]
)
def test_a_running_template_needs_only_one_readable_source(tenant, tmp_path, other):
    tenant.allow("", "service")
    text = f"{{{{ service(N) | length }}}}{{% do {other} %}}"
    (tmp_path / "in.j2").write_text(text.replace("N", repr(tenant.name)))
    child = "-exec=cat file"
    assert run("pyconsul-template", "-template=in.j2:file", child).stdout == "0"


@pytest.mark.parametrize("tenant", ["default"], indirect=True)
@pytest.mark.parametrize("without", ["node", "service"])
def test_the_default_token_acts_like_an_explicit_one(tenant, tmp_path, without):
    tenant.allow("", without)
    assert render(tenant, tmp_path, "service(N ~ '-none')") == "0"
    done = run("envconsul", "-once", f"-service-query={tenant.name}-none", "echo", "up")
    assert done.stdout == "up\n"
    assert "ACL" not in done.stderr


@pytest.mark.parametrize(
    ("flag", "status"),
    [("-prefix=other", 14), ("-keep-hidden=false", 0), ("-service-query=N-none", 0)],
)
def test_envconsul_needs_one_readable_source(tenant, flag, status):
    tenant.allow("", without="key")
    sources = f"-prefix={tenant.name}", flag.replace("N", tenant.name)
    done = run("envconsul", "-once", *sources, "echo", "started")
    assert (done.returncode, done.stdout) == (status, "" if status else "started\n")


def test_envconsul_keeps_its_cache_until_it_can_read(tenant, tmp_path):
    config = {"cache": "cache", "block_query_wait": "1s", "kill_signal": "SIGTERM"}
    (tmp_path / "c.json").write_text(json.dumps(config))
    words = "-config=c.json", f"-prefix={tenant.name}"
    tenant.allow("")
    assert run("envconsul", *words, "-once", "true").returncode == 0
    tenant.allow("", without="key")
    child = "sh", "-c", 'echo "[$a1]" >>starts; exec sleep 120'
    with (tmp_path / "log").open("w") as log:
        tool = subprocess.Popen([BIN / "envconsul", *words, *child], stderr=log)
    try:
        until(lambda: (tmp_path / "log").read_text().count("ACLs hide all") == 2)
        until(lambda: (tmp_path / "starts").read_text())
        tenant.api("PUT", f"kv/{tenant.name}/a1", 2)
        tenant.allow("")
        until(lambda: (tmp_path / "starts").read_text() == "[1]\n[2]\n", seconds=40)
    finally:
        tool.terminate()
        tool.wait()
