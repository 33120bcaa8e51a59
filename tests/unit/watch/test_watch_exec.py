"""``pyconsul exec``: its job, its sums, its output, against a stub agent."""

import asyncio
import base64
import io
import json
import re

import pytest
from client_stub import StubAgent
from watch_mains import exec_main

from pyconsul_client import Client
from pyconsul_watch.remote_exec import broadcast, collector
from pyconsul_watch.remote_exec.job import MAX_SCRIPT, encode_job, make_job
from pyconsul_watch.remote_exec.nodes import Role, matching_nodes
from pyconsul_watch.remote_exec.results import NodeResponse, Results, by_node

KEYS = "/v1/kv/_rexec/id/"
WROTE = ("ack", "exit")
SILENT = (
    "no response (its configuration probably lacks disable_remote_exec = false, or it "
    "is slower than -wait=0.3s)"
)


@pytest.fixture
def agent(monkeypatch):
    with StubAgent() as stub:
        stub.put(
            "/v1/agent/self", {"Config": {"Datacenter": "dc1", "NodeName": "here"}}
        )
        stub.put("/v1/agent/members", [{"Name": "n1", "Status": 1}])
        stub.put("/v1/session/create", {"ID": "id"})
        stub.put("/v1/session/destroy/id", True)
        stub.put(KEYS + "job", True)
        stub.put("/v1/event/fire/_rexec", {"ID": "event"})
        monkeypatch.setenv("CONSUL_HTTP_ADDR", stub.address)
        yield stub


def answer(agent, **files):
    for name, data in files.items():
        agent.put(KEYS + name.replace("__", "/"), data)
    names = [KEYS[len("/v1/kv/") :] + name.replace("__", "/") for name in files]
    agent.put(KEYS, sorted([*names, "_rexec/id/job"]))


def run(capfd, *words):
    code = exec_main(list(words))
    out, err = capfd.readouterr()
    return code, out, err


def asked(agent, method, path):
    return [
        (target.partition("?")[2], body)
        for verb, target, _, body in agent.requests
        if (verb, target.partition("?")[0]) == (method, path)
    ]


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("", "Must specify a command to execute\n\nUsage: "),
        ("-bogus", "flag provided but not defined: -bogus\nUsage: "),
        ("-wait=x a", 'invalid value "x" for flag -wait: parse error\nUsage: '),
        ("-node=( a", "Failed to compile node filter regexp: error parsing regexp: "),
        ("-batch=0 a", 'invalid value "0" for flag -batch: must be a number from 1'),
        ("-batch=101% a", 'invalid value "101%" for flag -batch: must be a number'),
        ("-service-name= a", "-service-name must not be empty.\n"),
        ("-filter= a", "-filter must not be empty.\n"),
        ("-timeout=-1s a", "-timeout must not be negative.\n"),
        ("-service-name=w -drain=1s a", "-drain requires -service-name and -healthy"),
        ("-allow-outage a", "-allow-outage requires -drain.\n"),
        ("-drain=10 a", 'invalid value "10" for flag -drain: time: missing unit'),
        ("-health-timeout=1m a", "-health-timeout requires -healthy-for.\n"),
        ("-healthy-for=6m a", "-health-timeout must be longer than -healthy-for.\n"),
        ("-tag=a a", "Cannot provide tag filter without service filter.\n"),
        ("-shell=false -", "Cannot configure -shell=false when reading from stdin\n"),
        ("-http-addr=ftp://x a", "Error connecting to Consul agent: Unknown protoc"),
    ],
)
def test_commands_that_cannot_be(refused, words, text):
    assert refused(exec_main, words).startswith(text)


def test_a_command_from_its_job_to_the_last_key(agent, capfdbinary):
    answer(
        agent,
        n1__ack=b"",
        n1__exit=b"0",
        n1__out__00000=b"a\nb\n",
        n1__out__00001=b"",
        n1__out__00002=b"\xff",
    )
    flags = ("-verbose", "-wait-repl=0", "-wait=3s", "-node=^n")
    code, out, err = run(capfdbinary, *flags, "echo", "a  b")
    assert (code, err) == (0, b"")
    lines = out.split(b"\n")
    assert lines[:-2] == [
        b"Created remote execution session: id",
        b"Uploaded remote execution spec",
        b"Fired remote execution event: event",
        b"==> n1: acknowledged",
        b"    n1: a",
        b"    n1: b",
        b"    n1:",
        b"==> n1: heartbeat received",
        b"    n1: \xff",
        b"==> n1: finished with exit code 0",
        b"1 / 1 node(s) completed / acknowledged",
    ]
    assert re.fullmatch(rb"Completed in \d+\.\d\d seconds", lines[-2])
    body = json.loads(asked(agent, "PUT", "/v1/session/create")[0][1])
    assert body == {"Name": "Remote Exec", "Behavior": "delete", "TTL": "15s"}
    query, job = asked(agent, "PUT", KEYS + "job")[0]
    assert query == "acquire=id"
    assert json.loads(job) == {"Command": "echo a  b", "Wait": 3_000_000_000}
    query, payload = asked(agent, "PUT", "/v1/event/fire/_rexec")[0]
    assert query == "node=%5En"
    assert json.loads(payload) == {"Prefix": "_rexec", "Session": "id"}
    # The session first: after that nobody writes below it.
    writes = [target for verb, target, _, _ in agent.requests if verb != "GET"]
    assert writes[-2:] == ["/v1/session/destroy/id", f"{KEYS}?recurse="]


def test_a_failure_and_a_silence_are_status_2(agent, capfd, monkeypatch):
    monkeypatch.setattr(collector, "NODE_SILENCE_S", 0.0)
    answer(agent, n1__ack=b"", n1__exit=b"7")
    code, out, _ = run(capfd, "-wait-repl=0", "false")
    assert code == 2
    assert out == (
        "==> n1: finished with exit code 7\n1 / 1 node(s) completed / acknowledged\n"
    )
    answer(agent, n1__ack=b"")
    code, out, err = run(capfd, "-wait-repl=0", "-wait=20ms", "sleep 9")
    assert err == "==> n1: result unknown\n"
    assert (code, out) == (2, "0 / 1 node(s) completed / acknowledged\n")


INSTANCES = [
    {"Node": "n1", "Services": [{"ID": "web-1", "Tags": ["v1"]}]},
    {"Node": "n2", "Services": [{"ID": "web-2", "Tags": ["v2", "v10"]}]},
    {"Node": "gone", "Services": [{"ID": "web-3", "Tags": ["v1"]}]},
    {"Node": "n3", "Services": None},
]


@pytest.mark.parametrize(
    ("flags", "nodes"),
    [
        ("-service=web", ("n1", "n2")),
        ("-service=-2$", ("n2",)),
        ("-service=web -tag=^v1$", ("n1",)),
        ("-service=web -tag=v1", ("n1", "n2")),
        ("-service=web -node=1", ("n1",)),
        ("-node=[13]", ("n1", "n3")),
    ],
)
def test_the_last_node_that_can_answer_is_the_end(agent, capfd, flags, nodes):
    """With this ``-wait``, nothing else ends the command within the time limit."""
    alive = [{"Name": name, "Status": 1} for name in ("n1", "n2", "n3")]
    agent.put("/v1/agent/members", [*alive, {"Name": "gone", "Status": 4}])
    agent.put("/v1/internal/ui/nodes", INSTANCES)
    answer(agent, **{f"{node}__{file}": b"0" for node in nodes for file in WROTE})
    flags = ("-wait-repl=0", "-wait=30m", *flags.split())
    code, out, _ = run(capfd, *flags, "true")
    count = len(nodes)
    assert code == 0
    assert out.endswith(f"{count} / {count} node(s) completed / acknowledged\n")


def test_without_the_catalog_silence_is_the_end(agent, capfd):
    answer(agent, n1__ack=b"", n1__exit=b"0")
    code, out, err = run(capfd, "-wait-repl=0", "-wait=2s", "-service=web", "true")
    assert (code, err) == (0, "")
    assert out.endswith("1 / 1 node(s) completed / acknowledged\n")


@pytest.mark.parametrize(
    ("acls", "known"), [("0", {"n1"}), ("1", None), (None, {"n1"})]
)
def test_acls_may_hide_nodes(agent, acls, known):
    tags = None if acls is None else {"acls": acls}
    agent.put("/v1/agent/members", [{"Name": "n1", "Status": 1, "Tags": tags}])

    async def main():
        async with Client(agent.address) as client:
            return await matching_nodes(client, {})

    assert asyncio.run(main()) == ({"n1": Role.LIVE}, known)


def test_who_acknowledged_has_to_finish():
    results = Results()
    for node, kind in (("n1", "ack"), ("n2", "ack"), ("n1", "exit")):
        results.record(NodeResponse(node, kind))
    assert not results.complete(frozenset({"n1"}))
    results.record(NodeResponse("n2", "exit"))
    assert results.complete(frozenset({"n1"}))
    assert not results.complete(frozenset({"n1", "n3"}))
    assert not results.complete(frozenset())


def test_nobody_answers(agent, capfd):
    answer(agent)
    code, out, _ = run(capfd, "-wait-repl=0", "-wait=20ms", "true")
    assert (code, out) == (2, "0 / 0 node(s) completed / acknowledged\n")


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        ("-service=nope", "No live node matches -service=nope."),
        ("-service=web -node=3", "No live node matches -node=3 -service=web."),
        ("-service=web", f"==> n1: {SILENT}\n==> n2: {SILENT}\n"),
        ("-node=x", "No live node matches -node=x."),
    ],
)
def test_who_reaches_nobody_is_told_why(agent, capfd, flags, reason):
    alive = [{"Name": name, "Status": 1} for name in ("n1", "n2", "n3")]
    agent.put("/v1/agent/members", alive)
    agent.put("/v1/internal/ui/nodes", INSTANCES)
    answer(agent)
    words = ("-wait-repl=0", "-wait=300ms", *flags.split(), "true")
    code, out, err = run(capfd, *words)
    assert (code, out) == (2, "0 / 0 node(s) completed / acknowledged\n")
    assert err.startswith(reason)
    assert ("-service-name" in err) == ("-service" in reason)


@pytest.mark.parametrize("acls", ["0", "1"])
def test_a_silent_live_node_is_named_and_fails_the_run(agent, capfd, acls):
    statuses = {"n1": 1, "paused": 1, "left": 3, "failed": 4}
    agent.put(
        "/v1/agent/members",
        [{"Name": n, "Status": s, "Tags": {"acls": acls}} for n, s in statuses.items()],
    )
    answer(agent, n1__ack=b"", n1__exit=b"0")
    assert run(capfd, "-wait-repl=0", "-wait=300ms", "true") == (
        2,
        "==> n1: finished with exit code 0\n1 / 1 node(s) completed / acknowledged\n",
        "==> failed: no response (its agent has failed; ignored)\n"
        f"==> paused: {SILENT}\n",
    )


@pytest.mark.parametrize("datacenter", ["dc1", "dc2"])
@pytest.mark.parametrize(
    ("flags", "status"), [("", 0), ("-node=.", 2), ("-node=n", 0), ("-service=.", 0)]
)
def test_a_silent_server_fails_only_a_run_that_selects_it(
    agent, capfd, datacenter, flags, status
):
    server = {"Name": "s1", "Status": 1, "Tags": {"role": "consul"}}
    members = [server, {"Name": "n1", "Status": 1}, {"Name": "gone", "Status": 4}]
    checks = [
        {"Node": one["Name"], "Status": "passing" if one["Status"] == 1 else "critical"}
        for one in members
    ]
    agent.put("/v1/agent/members", members if datacenter == "dc1" else [])
    agent.put("/v1/health/state/any", checks)
    agent.put("/v1/health/service/consul", [{"Node": {"Node": "s1"}, "Service": {}}])
    own = {"Node": "s1", "Services": [{"ID": "consul"}]}
    agent.put("/v1/internal/ui/nodes", [*INSTANCES, own])
    answer(agent, n1__ack=b"", n1__exit=b"0")
    words = f"-datacenter={datacenter} -wait-repl=0 -wait=100ms {flags} true"
    assert run(capfd, *words.split())[0] == status


def test_a_slow_or_failed_listing_is_no_success(agent, capfd, monkeypatch):
    async def slow(*arguments, **options):
        await asyncio.sleep(0.3)
        return await matching_nodes(*arguments, **options)

    monkeypatch.setattr(broadcast, "matching_nodes", slow)
    monkeypatch.setattr("pyconsul_watch.remote_exec.job.ELECTION_S", -1.0)
    agent.put("/v1/agent/members", [{"Name": n, "Status": 1} for n in ("n1", "n2")])
    answer(agent, n1__ack=b"", n1__exit=b"0")
    assert run(capfd, "-wait-repl=0", "-wait=20ms", "true")[0] == 2
    agent.put("/v1/agent/members", b"overloaded", status=503)
    code, _, err = run(capfd, "-wait-repl=0", "-wait=20ms", "true")
    assert (code, "Failed to list the nodes" in err) == (1, True)


def test_another_datacenter(agent, capfd):
    answer(agent)
    agent.put("/v1/health/service/consul", [{"Node": {"Node": "s9"}, "Service": {}}])
    code, out, _ = run(
        capfd, "-verbose", "-datacenter=dc2", "-wait-repl=0", "-wait=20ms", "true"
    )
    assert code == 2
    assert out.startswith(
        "Remote exec in foreign datacenter, using Session TTL\n"
        "Binding session to remote node s9@dc2\n"
        "Created remote execution session: id\n"
    )
    query, body = asked(agent, "PUT", "/v1/session/create")[0]
    assert query == "dc=dc2"
    assert json.loads(body) == {
        "Name": "Remote Exec via here@dc1",
        "Behavior": "delete",
        "TTL": "15s",
        "Node": "s9",
        "NodeChecks": [],
    }


def test_a_job_that_cannot_be_written_leaves_nothing(agent, capfd):
    agent.put(KEYS + "job", False)
    agent.put(KEYS, True)
    code, _, err = run(capfd, "true")
    assert code == 1
    assert err == (
        "Failed to upload remote exec spec: failed to acquire key _rexec/id/job\n"
    )
    assert asked(agent, "PUT", "/v1/session/destroy/id")
    assert asked(agent, "DELETE", KEYS)
    agent.put("/v1/session/create", b"Permission denied", status=403)
    code, _, err = run(capfd, "true")
    assert code == 1
    assert err.startswith("Failed to create session: Unexpected response code: 403")


def test_jobs():
    def job(words, shell=True, stdin=b""):
        return json.loads(encode_job(make_job(words, shell, io.BytesIO(stdin)), 0.5))

    assert job(["a", "b c"]) == {"Command": "a b c", "Wait": 500_000_000}
    assert job(["a", "b c"], shell=False)["Args"] == ["a", "b c"]
    assert base64.b64decode(job(["-"], stdin=b"x\xff")["Script"]) == b"x\xff"
    assert job(["-", "b"])["Command"] == "- b"
    with pytest.raises(ValueError, match="over"):
        job(["-"], stdin=b"x" * (MAX_SCRIPT + 1))


@pytest.mark.parametrize(
    ("words", "shell", "stdin"),
    [
        ([""], True, b""),
        (["", " "], True, b""),
        ([""], False, b""),
        (["-"], True, b""),
        (["-"], True, b"\n"),
    ],
)
def test_an_empty_job_is_rejected(words, shell, stdin):
    with pytest.raises(ValueError, match="is empty"):
        make_job(words, shell, io.BytesIO(stdin))


def test_answers_and_sums():
    parse = NodeResponse.parse
    assert parse("n", "other", b"") is None
    assert parse("", "ack", b"") is None
    assert parse("n", "exit", b"what").code == 1
    assert parse("n", "exit", b"-1").code == -1
    results = Results()
    assert not results.failed
    results.record(parse("n", "ack", b""))
    assert (results.unfinished, results.failed) == ({"n"}, True)
    results.record(parse("n", "exit", b"0"))
    assert (results.unfinished, results.failed) == (set(), False)
    results.record(parse("m", "exit", b"1"))
    assert results.failed
    keys = ["p/i/b/exit", "p/i/a/exit", "p/i/a/out/00001", "p/i/a/out/00000"]
    assert by_node([*keys, "p/i/b/ack", "p/i/a/ack"]) == [
        "p/i/a/ack",
        "p/i/a/out/00000",
        "p/i/a/out/00001",
        "p/i/a/exit",
        "p/i/b/ack",
        "p/i/b/exit",
    ]
