"""``pyconsul exec`` with batch options, on real agents with the guide's ACL policy."""

import hashlib
import json
import os
import pty
import signal
import subprocess
from contextlib import closing

import polling
import pytest
from cluster import Cluster, Node
from manual_policies import policy

RULES = policy("docs/how-to/use/exec.md", 'event "_rexec"')
WEB = ("-service-name=web", "-wait=10s")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    tokens = {"initial_management": "root", "agent": "root"}
    acl = {"enabled": True, "default_policy": "deny", "tokens": tokens}
    settings = {"disable_remote_exec": False, "acl": acl}
    folder = tmp_path_factory.mktemp("exec")
    with closing(Cluster(folder, 1, 2, settings=settings)) as cluster:
        for node in cluster.nodes:
            node.management_token = "root"
        cluster.start()
        for node in cluster.nodes:
            service = {"Name": "web", "ID": "shop-1", "Tags": [node.name]}
            check = {"TTL": "1h", "Status": "passing"}
            node.put("/v1/agent/service/register", service | {"Check": check})
        cluster.leader().eventually("/v1/health/checks/web", lambda v: len(v) == 3)
        cluster.token = new_token(cluster, "exec", RULES)
        yield cluster


def new_token(cluster, name, rules):
    server = cluster.servers[0]
    server.put("/v1/acl/policy", {"Name": name, "Rules": rules})
    return server.put("/v1/acl/token", {"Policies": [{"Name": name}]})["SecretID"]


def begin(cluster, *words, token=None, stderr=subprocess.PIPE, launcher=()):
    env = {
        "CONSUL_HTTP_ADDR": f"unix://{cluster.clients[0].socket}",
        "CONSUL_HTTP_TOKEN": cluster.token if token is None else token,
    }
    return subprocess.Popen(
        [*launcher, *Node.PROGRAM, *words],
        env=os.environ | env,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=stderr,
        text=True,
    )


def run(cluster, *words, **options):
    with begin(cluster, "exec", *words, **options) as process:
        out, err = process.communicate(timeout=100)
    assert cluster.servers[0].get("/v1/session/list") == []
    assert cluster.servers[0].request("GET", "/v1/kv/_rexec/?keys")[0] == 404
    return process.returncode, out, err


def states(out):
    return {node["Node"]: node["State"] for node in json.loads(out)["Nodes"]}


def test_the_three_formats(cluster):
    assert run(cluster, *WEB, "-format=grouped", "echo a; echo b") == (
        0,
        "==> c2, s1, c1: ok\n    a\n    b\n3 node(s): 3 ok\n",
        "",
    )
    assert run(cluster, *WEB, "-batch=1", "printf a; exit 3")[:2] == (
        2,
        "    c2: a\n==> c2: finished with exit code 3\n==> c2: failed (exit code 3)\n"
        "==> s1, c1: skipped\n3 node(s): 1 failed, 2 skipped\n",
    )
    out = run(cluster, *WEB, "-tag=s1", "-format=json", r"printf '\377'")[1]
    (node,) = json.loads(out)["Nodes"]
    assert (node["Output"], node["Encoding"], node["ExitCode"]) == ("/w==", "base64", 0)


def test_a_terminal_gets_a_progress_line(cluster):
    ours, theirs = pty.openpty()
    with open(ours, "rb", 0) as terminal, open(theirs, "wb") as stderr:
        out = run(cluster, *WEB, "-batch=2", "-format=json", "true", stderr=stderr)[1]
        assert b"\r\x1b[KBatch 2/2: running (2/3 finished)" in terminal.read(65536)
    assert set(states(out).values()) == {"ok"}


def test_a_preview_shows_the_selection_and_runs_nothing(cluster, tmp_path):
    command = f"touch {tmp_path}/ran"
    flags = ("-dry-run", "-batch=50%", "-filter=Node.Node != c2")
    assert run(cluster, *WEB, *flags, command)[:2] == (
        0,
        "Batch  Node  Health\n1      s1    passing\n2      c1    passing\n"
        f"Would run: {command}\n",
    )
    assert list(tmp_path.iterdir()) == []
    flags = ("-dry-run", "-format=json", "-filter=Node != c1", "-service=^shop")
    out = run(cluster, *flags, "-tag=^c", token="root")[1]
    assert json.loads(out)["Nodes"] == [{"Node": "c2", "Batch": 1, "Health": "passing"}]
    assert run(cluster, *WEB, "-node=other", "true")[0] == 2


def test_an_incomplete_list_or_a_missing_permission_is_an_error(cluster):
    narrow = new_token(cluster, "narrow", RULES.replace('node_prefix ""', 'node "c1"'))
    status, _, err = run(cluster, *WEB, "-filter=Node.Node == c1", "true", token=narrow)
    assert (status, "ACLs hide some results" in err) == (1, True)

    anonymous = "/v1/acl/token/00000000-0000-0000-0000-000000000002"
    cluster.servers[0].put(anonymous, {"Policies": [{"Name": "narrow"}]})
    polling.until(lambda: "anonymous req" in run(cluster, *WEB, "true", token="")[2])

    mute = new_token(cluster, "mute", RULES.replace('event "_rexec"', 'event "other"'))
    status, out, err = run(cluster, *WEB, "-format=json", "true", token=mute)
    assert (status, set(states(out).values())) == (1, {"skipped"})
    assert "event:write" in err


def test_a_health_period_must_cover_the_checks(cluster):
    node = cluster.clients[0]
    check = {"TCP": f"{node.address}:1", "Interval": "30s", "Timeout": "2s"}
    node.put("/v1/agent/service/register", {"Name": "slow", "Check": check})
    node.eventually("/v1/health/checks/slow", bool)
    status, _, err = run(cluster, "-healthy-for=31s", "true", token="root")
    assert (status, "must be at least 32s" in err) == (1, True)


def test_long_names_fit_in_events_and_agentless_nodes_are_silent(cluster):
    names = [hashlib.sha256(b"%d" % at).hexdigest()[:35] for at in range(16)]
    for name in names:
        node = {"Node": name, "Address": "127.0.0.1", "Service": {"Service": "ext"}}
        cluster.servers[0].put("/v1/catalog/register", node)
    flags = ("-service-name=ext", "-wait=50ms", "-format=json")
    status, out, _ = run(cluster, *flags, "true", token="root")
    assert (status, states(out)) == (2, dict.fromkeys(names, "silent"))


def test_an_interrupted_node_stays_drained_until_the_printed_command(cluster, tmp_path):
    def serving():
        entries = cluster.servers[0].get("/v1/health/service/web?passing")
        return {entry["Node"]["Node"] for entry in entries}

    flags = (*WEB, "-batch=1", "-drain=0s", "-healthy-for=100ms", "-format=json")
    command = f"cd {tmp_path}; mkdir first || {{ mkdir second; sleep 20; }}"
    with begin(cluster, "exec", *flags, command) as process:
        polling.until((tmp_path / "second").exists)
        process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=60)
    assert process.returncode == 1
    assert states(out) == {"c2": "ok", "s1": "unknown", "c1": "skipped"}
    assert serving() == {"c1", "c2"}
    resume = json.loads(out)["Nodes"][1]["Resume"]
    assert f"s1 stays drained. To resume it: {resume}\n" in err
    with begin(cluster, *resume.split()[1:]) as process:
        process.communicate(timeout=60)
    assert serving() == {"c1", "c2", "s1"}


@pytest.mark.parametrize("flags", [(*WEB, "-batch=1"), ("-node=c2", "-wait=10s")])
def test_a_dropped_terminal_lets_the_current_batch_finish(cluster, tmp_path, flags):
    wait = "for i in $(seq 600); do [ -e go ] || sleep .1; done"
    command = f"cd {tmp_path}; echo >> started; {wait}; printf done"
    ours, theirs = pty.openpty()
    with begin(cluster, "exec", *flags, command, stderr=theirs) as process:
        os.close(theirs)
        polling.until((tmp_path / "started").exists)
        os.close(ours)
        process.send_signal(signal.SIGHUP)
        (tmp_path / "go").touch()
        out = process.communicate(timeout=60)[0]
    assert (process.returncode, (tmp_path / "started").read_text()) == (1, "\n")
    assert "c2: done\n==> c2: finished with exit code 0\n" in out


@pytest.mark.parametrize(("launcher", "runs"), [(["nohup"], 3), ([], 1)])
def test_a_hangup_under_nohup_or_with_a_closed_pipe(cluster, tmp_path, launcher, runs):
    wait = "for i in $(seq 600); do [ -e go ] || sleep .1; done"
    command = f"cd {tmp_path}; {wait.replace('do ', 'do touch started; ')}; echo >> ran"
    with begin(
        cluster, "exec", *WEB, "-batch=1", command, launcher=launcher
    ) as process:
        polling.until((tmp_path / "started").exists)
        process.send_signal(signal.SIGHUP)
        if runs == 1:
            process.stdout.close()
        (tmp_path / "go").touch()
        assert process.wait(60) == (runs == 1), process.stderr.read()
    assert (tmp_path / "ran").read_text() == "\n" * runs


def test_a_person_can_cancel_a_drain_of_the_whole_service(cluster, tmp_path):
    flags = (*WEB, "-drain=0s", "-healthy-for=100ms", f"touch {tmp_path}/ran")
    ours, theirs = pty.openpty()
    with (
        open(ours, "rb") as terminal,
        open(theirs, "wb") as stderr,
        begin(cluster, "exec", *flags, stderr=stderr) as process,
    ):
        next(line for line in terminal if b"Press Ctrl+C" in line)
        process.send_signal(signal.SIGINT)
        assert "3 node(s): 3 skipped" in process.communicate(timeout=60)[0]
    assert (process.returncode, list(tmp_path.iterdir())) == (1, [])
    assert cluster.servers[0].get("/v1/overrides") == []


def test_a_token_for_one_nodes_sessions_can_take_the_lock(cluster):
    rules = RULES.replace('session_prefix ""', 'session "c1"')
    assert rules != RULES
    flags = (*WEB, "-node=c2", "-drain=0s", "-healthy-for=100ms", "true")
    status, _, err = run(cluster, *flags, token=new_token(cluster, "local", rules))
    assert (status, "c2: healthy and resumed" in err) == (0, True)


def test_the_guides_policy_shows_sidecars_and_one_without_them_warns(cluster):
    node, server = cluster.clients[1], cluster.servers[0]
    proxy = {
        "Kind": "connect-proxy",
        "Name": "web-sidecar-proxy",
        "Port": 1,
        "Proxy": {"DestinationServiceName": "web", "DestinationServiceID": "shop-1"},
        "Check": {"TTL": "1h", "Status": "critical"},
    }
    node.put("/v1/agent/service/register", proxy)
    server.eventually("/v1/health/checks/web-sidecar-proxy", bool)
    flags = (*WEB, "-node=c2", "-drain=0s", "-healthy-for=100ms", "true")
    older = new_token(cluster, "older", RULES.replace("web-sidecar-proxy", "other"))
    for token, counts in ((cluster.token, [1, 0]), (older, [0, 1])):
        status, _, err = run(cluster, *flags, token=token)
        texts = "A sidecar on c2 is already failing", "ACLs hide proxies"
        assert (status, [*map(err.count, texts)]) == (0, counts), err
    node.put("/v1/agent/service/deregister/web-sidecar-proxy")
    server.eventually("/v1/health/connect/web", lambda found: not found)


def test_the_last_serving_node_is_not_drainable(cluster):
    def wait(timeout):
        with begin(cluster, "wait", "-node=c2", "-drainable", timeout) as process:
            return process.communicate(timeout=100)[1], process.returncode

    server = cluster.servers[0]
    for name in ("s1", "c1"):
        server.put(f"/v1/override/{name}", {"Node": name, "Drain": True})
    polling.until(lambda: "last serving instance of web" in wait("-timeout=2s")[0])
    for name in ("s1", "c1"):
        server.request("DELETE", f"/v1/override/{name}")
    assert wait("-timeout=60s") == ("", 0)


def test_a_reload_applies_the_list_of_commands(cluster):
    node = cluster.clients[1]
    path = node.folder / "settings.json"
    before = path.read_text()
    listed = {"remote_exec_commands": [["echo", "$((1+1))"]]}
    path.write_text(json.dumps(json.loads(before) | listed))
    node.put("/v1/agent/reload")
    out = run(cluster, *WEB, "-format=grouped", "echo $((1+1))")[1]
    assert out.startswith("==> c2: ok\n    $((1+1))\n==> s1, c1: ok\n    2\n")
    assert "==> c2: failed (exit code 126)" in run(cluster, *WEB, "true")[1]
    # The agent rejects the probe's command, which still proves that it is alive.
    flags = ("-node=c2", "-healthy-for=100ms", "-health-timeout=20s")
    assert run(cluster, *WEB, *flags, "echo $((1+1))")[0] == 0
    path.write_text(before)
    node.put("/v1/agent/reload")


def test_a_paused_agent_is_silent_and_does_not_start_later(cluster, tmp_path):
    node, flags = cluster.clients[1], (*WEB, "-node=c2", "-format=json")
    node.signal(signal.SIGSTOP)
    try:
        status, out, _ = run(cluster, *flags, "-wait=300ms", f"touch {tmp_path}/late")
    finally:
        node.signal(signal.SIGCONT)
    assert (status, states(out)) == (2, {"c2": "silent"})
    assert run(cluster, *flags, f"touch {tmp_path}/next")[0] == 0
    assert [path.name for path in tmp_path.iterdir()] == ["next"]
