"""Whether a list is complete, partly hidden or unknown, on an agent with ACLs."""

import json
import os
import random
import signal
import subprocess
import time
import uuid

import pytest
from acl_tenants import AGENTS, BIN, Tenant, running, until
from running_agent import free_port
from scale import scaled

from pyconsul_client import SyncClient
from pyconsul_client.blocking.core import Rules, Trust, Verdict, ViewCore
from pyconsul_client.client import Client
from pyconsul_client.errors import HiddenError
from pyconsul_client.http.responses import Response
from pyconsul_client.oneshot import request
from pyconsul_client.options import resolve
from pyconsul_client.queries import Queries


@pytest.fixture(scope="module", params=AGENTS)
def address(request, tmp_path_factory):
    yield from running(request.param, tmp_path_factory.mktemp("trust"))


@pytest.fixture
def tenant(address, tmp_path):
    made = Tenant(address, tmp_path / "token")
    made.allow("")
    made.add("a1")
    made.add("b1")
    return made


@pytest.fixture
def start(tenant, tmp_path, monkeypatch):
    monkeypatch.setenv("CONSUL_HTTP_ADDR", tenant.address)
    monkeypatch.setenv("CONSUL_HTTP_TOKEN_FILE", str(tenant.token_file))
    started = []

    def spawn(program, *words):
        with (tmp_path / "out").open("w") as out, (tmp_path / "log").open("w") as log:
            argv = [BIN / program, *words]
            started.append(subprocess.Popen(argv, cwd=tmp_path, stdout=out, stderr=log))
        return started[-1]

    yield spawn
    for process in started:
        process.terminate()
        process.wait()


def refresh(core, query, options, now):
    for _ in range(32):
        target = core.ask(now, may_block=False).target(query)
        response = Response(*request("GET", target, options=options))
        try:
            if (
                core.received(query, response, has_token=bool(options.token))
                is not Verdict.DISTRUSTED
            ):
                return
        except HiddenError:
            core.failed(now)
            return
    pytest.fail("the query does not settle")


@pytest.mark.parametrize("seed", range(scaled(6, 300, quick=2)))
def test_a_list_becomes_empty_only_by_deletion(tenant, seed):
    chance, queries = random.Random(seed), Queries()
    query, name_of = [
        (queries.kv_prefix(f"{tenant.name}/"), lambda pair: pair.key),
        (queries.kv_keys(f"{tenant.name}/"), str),
        (queries.service(tenant.name, passing=True), lambda entry: entry.node.node),
    ][seed % 3]
    core = ViewCore(Rules(), chance)
    stored, part, without, held, first = {"a1", "b1"}, "", "", [], ""
    accepted = None
    for step in range(50):
        refresh(core, query, tenant.options, step * 60.0)
        visible = sorted(i for i in stored if i.startswith(part) and not without)
        if len(visible) == len(stored):
            expected, held = Trust.COMPLETE, visible
        elif visible or (first.startswith(part) and not without):
            expected, held = Trust.PARTIAL, visible
        elif not held and (
            accepted is Trust.PARTIAL or (seed % 3 == 2 and not without)
        ):
            expected = (
                Trust.PARTIAL
            )  # The result is unchanged, or its name is readable.
        else:
            expected = Trust.UNKNOWN
        accepted = accepted if expected is Trust.UNKNOWN else expected
        first = held[0] if held else first
        names = [name_of(item)[-2:] for item in core.data or ()]
        assert (core.trust, names) == (expected, held), step
        if chance.random() < 0.4:
            part = chance.choice(["", "a", "a", "b"])
            without = chance.choice(["", "", "", "key node", "key service"])
            tenant.allow(part, without)
        else:
            item = chance.choice(["a1", "a2", "b1"])
            (tenant.remove if item in stored else tenant.add)(item)
            stored ^= {item}


@pytest.mark.parametrize("seed", range(scaled(3, 100, quick=1)))
def test_a_key_that_becomes_hidden_is_kept(tenant, seed):
    chance, query = random.Random(seed), Queries().kv_prefix(f"{tenant.name}/")
    core = ViewCore(Rules(keep_hidden=True), chance)
    stored, part, held = {"a1", "b1"}, "", set()
    for step in range(50):
        refresh(core, query, tenant.options, step * 60.0)
        visible = {item for item in stored if item.startswith(part)}
        hidden = {item for item in held if not item.startswith(part)}
        held = visible if visible == stored else visible | hidden
        assert [pair.key[-2:] for pair in core.data] == sorted(held), step
        if chance.random() < 0.4:
            tenant.allow(part := chance.choice(["", "a", "b", "a1"]))
            tenant.api("PUT", f"kv/{tenant.name}/a1", step)
        else:
            item = chance.choice(["a2", "a3", "b2"])
            (tenant.remove if item in stored else tenant.add)(item)
            stored ^= {item}


@pytest.mark.parametrize("tool", ["envconsul", "pyconsul-template"])
def test_a_tool_drops_a_deleted_key_but_not_a_hidden_one(tenant, start, tmp_path, tool):
    def expect(*names):
        until(lambda: (tmp_path / "keys").read_text().split() == list(names))

    (tmp_path / "c.hcl").write_text('max_stale = "3s"')
    if tool == "envconsul":
        child = "env | grep -o '^[ab][0-9]' | sort >keys; exec sleep 120"
        words = [f"-prefix={tenant.name}", "sh", "-c", child]
    else:
        text = f"{{{{ ls('{tenant.name}') | map(attribute='key') | join(' ') }}}}"
        (tmp_path / "in.j2").write_text(text)
        words = ["-template=in.j2:keys"]
    address = f"127.0.0.1:{free_port()}"

    def expect_health(status):
        options = resolve({}, address=address)
        until(lambda: request("GET", "/health", options=options)[0] == status)

    process = start(tool, "-config=c.hcl", f"-status-addr={address}", *words)
    expect("a1", "b1")
    expect_health(200)
    tenant.add("a2")
    expect("a1", "a2", "b1")
    tenant.allow("a")
    tenant.remove("a1")
    expect("a2", "b1")
    expect_health(503)
    (tmp_path / "c.hcl").write_text('max_stale = "5s"')  # This replaces the views.
    (tmp_path / "keys").unlink()
    process.send_signal(signal.SIGHUP)
    expect("a2", "b1")
    tenant.add("a3")
    expect("a2", "a3", "b1")
    expect_health(503)
    tenant.remove("b1")
    expect("a2", "a3")
    expect_health(200)


def test_the_last_visible_key_can_be_deleted_after_a_kept_one(tenant):
    query = Queries().kv_prefix(f"{tenant.name}/")
    core = ViewCore(Rules(keep_hidden=True), random.Random(0))
    refresh(core, query, tenant.options, 0.0)
    tenant.allow("b")
    refresh(core, query, tenant.options, 60.0)
    refresh(core, query, tenant.options, 120.0)
    tenant.remove("b1")
    refresh(core, query, tenant.options, 180.0)
    assert [pair.key[-2:] for pair in core.data] == ["a1"]


def test_a_service_on_other_nodes_is_empty_for_a_token_with_some_nodes(tenant):
    tenant.remove("a1")
    for without, trust in (
        ("", "PARTIAL"),
        ("node", "UNKNOWN"),
        ("service", "UNKNOWN"),
    ):
        tenant.allow("a", without)
        core = ViewCore(Rules(), random.Random(0))
        refresh(core, Queries().service(tenant.name), tenant.options, 0.0)
        assert core.trust is Trust[trust]


def test_a_kept_key_that_was_deleted_is_dropped_after_a_grant(tenant):
    query = Queries().kv_prefix(f"{tenant.name}/")
    core = ViewCore(Rules(keep_hidden=True), random.Random(0))
    tenant.add("a2")
    for part in ("a", "a1"):
        tenant.allow(part)
        refresh(core, query, tenant.options, 0.0)
    tenant.remove("a2")
    tenant.allow("a")
    refresh(core, query, tenant.options, 0.0)
    assert [pair.key[-2:] for pair in core.data] == ["a1"]


@pytest.mark.parametrize("query", [Queries().services(), Queries().nodes()])
def test_a_hidden_first_list_that_names_nothing_can_be_kept_as_empty(tenant, query):
    tenant.allow("", without="node service")
    core = ViewCore(Rules(on_denied="keep"), random.Random(0))
    refresh(core, query, tenant.options, 0.0)
    assert (core.trust, len(core.data)) == (Trust.PARTIAL, 0)


@pytest.mark.parametrize(
    ("lookups", "setting", "output"),
    [
        ("services()", "", "0"),
        ("ls(N) + service(N)", "", None),
        ("ls(N ~ '/none') + service(N)", "", None),
        ("ls(N) + service(N)", "keep_hidden = false", "2"),
        ("service('none')", "", "0"),
        ("service(N) + service('none')", "", None),
        ("service(N)[0].tags", "", None),
        ("ls(N) + service(N)", "-error-on-denied-lookup", None),
        ("service(N)", "keep_hidden = false", "0"),
        ("ls(N) + service(N)", "error_on_denied_lookup = true", None),
    ],
)
def test_a_single_render_fails_for_a_denied_list(
    tenant, start, tmp_path, lookups, setting, output
):
    tenant.allow("", without="service")
    text = lookups.replace("N", repr(tenant.name))
    (tmp_path / "in.j2").write_text(f"{{{{ ({text}) | length }}}}")
    (tmp_path / "c.hcl").write_text(setting)
    flag = setting if setting.startswith("-") else "-config=c.hcl"
    tool = start("pyconsul-template", "-once", "-template=in.j2:file", flag)
    assert tool.wait(60) == (0 if output else 14)
    assert next((path.read_text() for path in tmp_path.glob("file")), None) == output
    assert "service:read" in (tmp_path / "log").read_text()


def test_a_template_follows_a_grant_and_survives_a_revocation(tenant, start, tmp_path):
    def expect(text):
        until(lambda: (tmp_path / "file").read_text() == text)

    text = '{{ len (ls "N") }} {{ len (service "N") }}'
    (tmp_path / "in.ctmpl").write_text(text.replace("N", tenant.name))
    (tmp_path / "c.hcl").write_text('block_query_wait = "1s"')
    tenant.allow("", without="key service")
    tool = start("pyconsul-template", "-config=c.hcl", "-template=in.ctmpl:file")
    until(lambda: "ACLs hide all results" in (tmp_path / "log").read_text())
    assert not (tmp_path / "file").exists()
    tenant.allow("")
    expect("2 2")
    tenant.allow("", without="service")
    (tmp_path / "c.hcl").write_text('max_stale = "5s"')  # This replaces the views.
    tool.send_signal(signal.SIGHUP)
    until(lambda: "hide all" in (tmp_path / "log").read_text().partition("reloaded")[2])
    tenant.add("a2")
    expect("3 2")


def test_a_reload_does_not_take_a_denied_list_for_an_empty_one(tenant, start, tmp_path):
    def log():
        return (tmp_path / "log").read_text()

    (tmp_path / "in.ctmpl").write_text(f'{{{{ len (ls "{tenant.name}") }}}}')
    (tmp_path / "file").write_text("2")
    tenant.allow("", without="key")
    tool = start("pyconsul-template", "-template=in.ctmpl:file")
    until(lambda: "ACLs hide all results" in log())
    tenant.token_file.write_text(str(uuid.uuid4()))
    tool.send_signal(signal.SIGHUP)
    until(lambda: "ACL not found" in log().partition("reloaded")[2])
    assert (tmp_path / "file").read_text() == "2"
    assert "hide all" not in log().partition("reloaded")[2]


def test_a_follower_does_not_write_what_its_leader_is_denied(tenant, start, tmp_path):
    kinds = ("key", "session", "agent", "node")
    tenant.grant(" ".join(f'{kind}_prefix "" {{ policy = "write" }}' for kind in kinds))
    (tmp_path / "in.ctmpl").write_text(f'{{{{ len (service "{tenant.name}") }}}}')
    for _role in ("leader", "follower"):
        start("pyconsul-template", "-dedup", "-template=in.ctmpl:file")
        until(lambda: "ACLs hide all results" in (tmp_path / "log").read_text())
        (tmp_path / "log").unlink()
    assert not (tmp_path / "file").exists()


def test_a_follower_is_unhealthy_while_its_leader_cannot_read(tenant, start, tmp_path):
    def allow(*kinds):
        kinds += "key", "session", "agent", "node"
        tenant.grant(" ".join(f'{k}_prefix "" {{ policy = "write" }}' for k in kinds))

    def health():
        return request("GET", "/health", options=resolve({}, address=address))

    allow("service")
    (tmp_path / "in.ctmpl").write_text(f'{{{{ len (service "{tenant.name}") }}}}')
    (tmp_path / "c.hcl").write_text('block_query_wait = "1s"')
    for role in ("leader", "follower"):
        address = f"127.0.0.1:{free_port()}"
        flags = "-config=c.hcl", f"-status-addr={address}", f"-template=in.ctmpl:{role}"
        start("pyconsul-template", "-dedup", *flags)
        until(lambda role=role: (tmp_path / role).read_text() == "2")
    assert health()[0] == 200
    allow()
    until(lambda: b"the deduplication leader cannot read service" in health()[2])
    assert health()[0] == 503
    allow("service")
    until(lambda: health()[0] == 200, seconds=40)


def test_envconsul_can_treat_hidden_keys_as_deleted(tenant, start, tmp_path):
    child = "env | grep -c '^[ab]1=' >count; exec sleep 120"
    tenant.allow("c")
    # Consul does not end a blocking query whose result has become hidden.
    (tmp_path / "c.hcl").write_text('block_query_wait = "1s"')
    start(
        "envconsul",
        "-config=c.hcl",
        "-keep-hidden=false",
        f"-prefix={tenant.name}",
        "sh",
        "-c",
        child,
    )
    for step, (part, count) in enumerate([("c", 0), ("", 2), ("a", 1), ("c", 0)]):
        tenant.allow(part)
        tenant.api("PUT", f"kv/{tenant.name}/a1", step)
        until(lambda count=count: (tmp_path / "count").read_text() == f"{count}\n")


def test_a_loss_without_a_token_is_unknown(tenant):
    core, query = ViewCore(Rules(), random.Random(0)), Queries().kv_keys(tenant.name)
    refresh(core, query, tenant.options, 0.0)
    refresh(core, query, resolve({}, address=tenant.address), 1.0)
    assert (core.trust, len(core.data)) == (Trust.UNKNOWN, 2)


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_denied_request_rereads_the_token_file(tenant):
    def rotate_unnoticed():
        before = tenant.token_file.stat()
        tenant.rotate()
        os.utime(tenant.token_file, ns=(before.st_atime_ns, before.st_mtime_ns))

    target = f"/v1/kv/{tenant.name}/a1"
    assert request("GET", target, options=tenant.options)[0] == 200
    rotate_unnoticed()
    assert request("GET", target, options=tenant.options)[0] == 200
    async with Client(options=tenant.options) as client:
        rotate_unnoticed()
        assert (await client.transport.request("GET", target)).status == 200
        rotate_unnoticed()
        assert (await client.transport.fetch(target, 60)).status == 200
        assert (await client.transport.fetch("/v1/kv/other", 60)).status == 403


@pytest.mark.parametrize(
    "line",
    [
        "pyconsul watch -type=keyprefix -prefix={}/",
        "pyconsul watch -type=keyprefix -prefix={}/ -once",
        "pyconsul watch -type=keyprefix -prefix={}/ -once cat",
        "envconsul -once -prefix={} echo started",
    ],
)
def test_a_single_read_of_a_hidden_list_fails(tenant, start, tmp_path, line):
    tenant.allow("", without="key")
    assert start(*line.format(tenant.name).split()).wait(60) in (1, 14)
    assert (tmp_path / "out").read_text() == ""
    assert f'needs key:read on "{tenant.name}/"' in (tmp_path / "log").read_text()


def lists_of(tenant):
    queries = Queries()
    return [
        (queries.kv_prefix(f"{tenant.name}/"), lambda c: c.kv.list(f"{tenant.name}/")),
        (queries.kv_keys(f"{tenant.name}/"), lambda c: c.kv.keys_page(tenant.name)),
        (queries.service(tenant.name), lambda c: c.health.service(tenant.name)),
        (queries.nodes(), lambda c: c.catalog.nodes()),
        (queries.services(), lambda c: c.catalog.services()),
        (queries.checks(), lambda c: c.health.state()),
    ]


@pytest.mark.parametrize("has_token", [True, False])
def test_views_and_reads_reject_a_denied_list(tenant, has_token):
    tenant.allow("", without="key node service")
    options = tenant.options if has_token else resolve({}, address=tenant.address)
    with SyncClient(options=options) as client:
        for query, read in lists_of(tenant):
            core = ViewCore(Rules(), random.Random(0))
            refresh(core, query, options, 0.0)
            assert not core.ready, query
            with pytest.raises(HiddenError):
                read(client)


def test_a_readable_empty_list_is_data(tenant):
    """ACLs hide other teams' items, and this token's own part is empty."""
    tenant.grant(
        f'key_prefix "{tenant.name}/" {{ policy = "read" }}\n'
        f'key_prefix "{tenant.name}/a" {{ policy = "deny" }}\n'
        f'key_prefix "{tenant.name}/b" {{ policy = "deny" }}\n'
        'service "absent" { policy = "read" } node_prefix "" { policy = "read" }'
    )
    queries = Queries()
    for query in queries.services(), queries.service("absent"):
        core = ViewCore(Rules(), random.Random(0))
        refresh(core, query, tenant.options, 0.0)
        assert (core.ready, len(core.data)) == (True, 0)
    with SyncClient(options=tenant.options) as client:
        assert client.kv.list(f"{tenant.name}/").value == []
        assert client.health.service("absent").value == []
        assert client.catalog.services().value == {}


def test_a_watch_rejects_a_prepared_query_whose_service_is_denied(tenant, start):
    definition = {"Name": tenant.name, "Service": {"Service": tenant.name}}
    tenant.api("POST", "query", definition)
    words = "pyconsul", "watch", f"-query={tenant.name}", "-once"
    assert start(*words, "cat").wait(60) == 0
    tenant.allow("", without="service")
    assert (start(*words).wait(60), start(*words, "cat").wait(60)) == (1, 1)


@pytest.mark.parametrize("words", ["", "-once cat", "cat"])
def test_a_watch_without_a_token_gets_no_empty_list(
    tenant, start, tmp_path, monkeypatch, words
):
    monkeypatch.delenv("CONSUL_HTTP_TOKEN_FILE")
    service = f"-service={tenant.name}"
    watch = start("pyconsul", "watch", "-type=service", service, *words.split())
    until(lambda: "ACLs hide all results" in (tmp_path / "log").read_text())
    assert words == "cat" or watch.wait(60) == 1
    assert (tmp_path / "out").read_text() == ""


def test_a_diff_reports_deleted_keys_but_not_hidden_ones(tenant, start, tmp_path):
    def reported(field):
        lines = (tmp_path / "out").read_text().split("\n")[:-1]
        return [key[-2:] for line in lines for key in json.loads(line)[field]]

    prefix = f"-prefix={tenant.name}/"
    start("pyconsul", "watch", "-type=keyprefix", prefix, "-diff", "cat")
    until(lambda: reported("added") == ["a1", "b1"])
    tenant.allow("a")
    tenant.add("a2")
    tenant.remove("a1")
    until(lambda: "a1" in reported("removed"))
    assert reported("removed") == ["a1"]
    tenant.remove("b1")
    tenant.add("a3")
    until(lambda: reported("removed") == ["a1", "b1"] and "a3" in reported("added"))
    tenant.allow("", without="key")

    def is_hidden_after_a_write():
        # Consul answers a running blocking query with the earlier permissions.
        tenant.api("PUT", f"kv/{tenant.name}/a4", uuid.uuid4().hex)
        return "ACLs hide all results" in (tmp_path / "log").read_text()

    until(is_hidden_after_a_write)
    assert reported("removed") == ["a1", "b1"]


def test_a_template_keeps_its_backend_and_is_unhealthy(tenant, start, tmp_path):
    def status(path):
        return request("GET", path, options=resolve({}, address=page))[0]

    page, backend = f"127.0.0.1:{free_port()}", tmp_path / "backend"
    (tmp_path / "in.ctmpl").write_text(f'{{{{ len (service "{tenant.name}") }}}}')
    start("pyconsul-template", "-template=in.ctmpl:backend", f"-status-addr={page}")
    until(lambda: backend.read_text() == "2" and status("/health") == 200)
    tenant.allow("", without="node")
    tenant.add("a2")
    until(lambda: status("/health") == 503)
    assert (backend.read_text(), status("/ready")) == ("2", 200)
    until(lambda: "node:read" in (tmp_path / "log").read_text())
    tenant.allow("")
    until(lambda: backend.read_text() == "3" and status("/health") == 200)


def test_a_hidden_failure_is_not_a_recovery(tenant, start, tmp_path):
    name, out = tenant.name, tmp_path / "alerts"
    check = {"Name": "http", "ServiceID": name, "Status": "critical"}
    node = {"Node": f"{name}-a1", "Address": "127.0.0.1"}
    tenant.api("PUT", "catalog/register", node | {"Check": check})
    own = " ".join(
        f'{k}_prefix "" {{ policy = "write" }}' for k in ("key", "session", "agent")
    )
    reads = (f'{k}_prefix "{name}" {{ policy = "read" }}' for k in ("node", "service"))
    tenant.grant("\n".join((own, *reads)))
    words = (
        "-for=1s",
        "-group-wait=0s",
        "-state-dir=state",
        "sh",
        "-c",
        "cat >>alerts",
    )
    watch = start("pyconsul", "watch", "alerts", *words)
    until(lambda: f"service {name} is critical" in out.read_text())
    tenant.grant(own)
    until(lambda: "ACLs hide all results; grant" in out.read_text())
    assert "resolved" not in out.read_text()
    watch.terminate()
    watch.wait(60)
    out.unlink()
    tenant.api("DELETE", "kv/?recurse")
    start("pyconsul", "watch", "alerts", *words[:2], "-state-dir=new", *words[3:])
    until(lambda: "ACLs hide all results; grant" in out.read_text())


def test_a_lock_survives_the_rotation_of_its_token(tenant, start, tmp_path):
    kinds = ("key", "session", "agent")
    tenant.grant(
        "\n".join(f'{kind}_prefix "" {{ policy = "write" }}' for kind in kinds)
    )
    job = "touch up; while [ -e up ]; do sleep 0.1; done; echo finished"
    lock = start("pyconsul", "lock", f"{tenant.name}/job", job)
    until((tmp_path / "up").exists)
    for _ in range(3):
        time.sleep(0.3)  # The rotation is meant to interrupt a blocking query.
        tenant.rotate()
    (tmp_path / "up").unlink()
    assert (lock.wait(60), (tmp_path / "out").read_text()) == (0, "finished\n")


def test_a_watch_explains_an_unknown_token(tenant, start, tmp_path):
    tenant.token_file.write_text(str(uuid.uuid4()))
    start("pyconsul", "watch", "-type=nodes", "cat")
    hint = "Hint: the ACL token does not exist or has expired"
    until(lambda: hint in (tmp_path / "log").read_text())
