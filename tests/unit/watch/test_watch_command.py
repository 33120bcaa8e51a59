"""``pyconsul watch`` against a stub agent on 127.0.0.1."""

import itertools
import json
import signal
from pathlib import Path

import pytest
from watch_mains import watch_main
from watch_process import PAIR, Command, asked_from, until

from pyconsul_toolkit.watches.payload import dumps, event_index, shape


def run(capsys, *argv):
    code = watch_main(list(argv))
    out, err = capsys.readouterr()
    return code, out, err


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("", "Watch type must be specified\n\nUsage: "),
        ("-type=nope", "Unsupported watch type: nope\n"),
        ("-type=key", "Must specify a single key to watch\n"),
        ("-type=keyprefix", "Must specify a single prefix to watch\n"),
        ("-type=service", "Must specify a single service to watch\n"),
        ("-type=checks -service=a -state=b", "Cannot specify service and state\n"),
        ("-type=checks -state=bogus", "Unsupported state: bogus\n"),
        ("-type=key -key=a -prefix=b", "Invalid parameters: [prefix]\n"),
        ("-type=services -key=x", "Invalid parameters: [key]\n"),
        ("-type=event -name=a -service=b", "Invalid parameters: [service]\n"),
        (
            "-type=service -service=a -passingonly=maybe",
            'Failed to parse passingonly flag: strconv.ParseBool: parsing "maybe"',
        ),
        ("-type=connect_roots", "Type connect_roots is not supported in the CLI"),
        ("-bogus", "flag provided but not defined: -bogus\nUsage: "),
        ("-type=nodes -http-addr=ftp://x", "Error connecting to Consul agent: Unk"),
    ],
)
def test_watches_that_make_no_sense(refused, words, text):
    assert refused(watch_main, words).startswith(text)


def test_a_proxy_that_denies_the_first_request(agent, capsys):
    agent.put("/v1/status/leader", b"Forbidden", status=403)
    code, _, err = run(capsys, "-type=key", "-key=a")
    assert (code, "key:read" in err) == (1, False)
    assert err.endswith("leader needs no ACL permission; let your proxy allow it\n")


def test_an_agent_that_is_not_there(capsys):
    code, _, err = run(capsys, "-type=nodes", "-http-addr=127.0.0.1:1")
    assert code == 1
    assert err == (
        'Error querying Consul agent: Get "http://127.0.0.1:1/v1/status/leader": '
        "dial tcp 127.0.0.1:1: connect: connection refused\n"
        "Hint: check -http-addr or CONSUL_HTTP_ADDR\n"
    )


def test_without_a_handler_it_prints_once(agent, capsys):
    agent.put("/v1/kv/w", [PAIR])
    code, out, err = run(capsys, "-type=key", "-key=w")
    assert (code, err) == (0, "")
    assert out.startswith('{\n    "Key": "w",\n    "CreateIndex": 5,\n')
    assert json.loads(out) == PAIR | {"Session": ""}
    assert run(capsys, "-type", "key", "-key", "none")[:2] == (0, "null\n")
    assert run(capsys, "-type=keyprefix", "-prefix=none/")[:2] == (0, "null\n")
    agent.put("/v1/catalog/services", {"web": ["v1"], "consul": []})
    code, out, _ = run(capsys, "-type=services", "-stale")
    assert list(json.loads(out)) == ["consul", "web"]
    assert agent.requests[-1][1] == "/v1/catalog/services?stale="
    agent.put("/v1/health/state/any", [])
    assert run(capsys, "-type=checks")[:2] == (0, "[]\n")


def test_a_denial_ends_it_with_a_hint_on_a_terminal(agent, capsys, monkeypatch):
    monkeypatch.setattr("_pytest.capture.CaptureIO.isatty", lambda _: True)
    agent.put("/v1/catalog/nodes", b"Permission denied", status=403)
    code, _, err = run(capsys, "-type=nodes")
    assert code == 1
    assert err == (
        "Error querying Consul agent: Unexpected response code: 403 "
        "(Permission denied)\n"
        "Hint: the ACL token needs node:read on every node; check its policies and "
        "-token-file, -token or CONSUL_HTTP_TOKEN\n"
    )


def test_a_handler_gets_every_change(agent, tmp_path):
    agent.put("/v1/kv/w", [PAIR], index=5)
    words = ("-type=key", "-key=w", "cat; echo index $CONSUL_INDEX")
    with Command(tmp_path, *words) as command:
        command.until("index 5")
        assert '"Value":"MQ=="' in command.out.read_text()
        agent.put("/v1/kv/w", [PAIR | {"Value": "Mg=="}], index=9)
        command.until("index 9")
        agent.put("/v1/kv/w", b"", index=12, status=404)
        command.until("null\nindex 12")
        assert command.end() == 0


def test_without_a_shell_words_stay_apart(agent, tmp_path):
    agent.put("/v1/kv/w", [PAIR])
    words = ("-type=key", "-key=w", "-shell=false", "printf", "[%s]\n", "a b")
    with Command(tmp_path, *words) as command:
        command.until("[a b]\n")
        assert command.end(signal.SIGTERM) == 0


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["exit 3"], "exit status 3"),
        (["-handler-timeout=50ms", "sleep 60"], "timed out"),
    ],
)
def test_failing_and_hanging_handlers_do_not_end_the_watch(
    agent, tmp_path, words, error
):
    indexes = itertools.count(5)

    def has_failed_twice():
        index = next(indexes)
        agent.put("/v1/kv/w", [PAIR | {"Flags": index}], index=index)
        return command.err.read_text().count(f"Error executing handler: {error}\n") > 1

    # A failure for the first result would end the watch.
    with Command(tmp_path, "-type=key", "-key=w", "-skip-first", *words) as command:
        until(has_failed_twice, command.err.read_text)
        assert command.end() == 0


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no /dev/full")
def test_a_full_disk_under_stderr_does_not_end_the_watch(agent, tmp_path):
    agent.put("/v1/kv/w", [PAIR], index=5)
    words = ("-on-error=continue", "-type=key", "-key=w")
    script = "echo run $CONSUL_INDEX; exit 3"
    with (
        open("/dev/full", "wb") as full,
        Command(tmp_path, *words, script, stderr=full) as command,
    ):
        command.until("run 5")
        agent.put("/v1/kv/w", [PAIR | {"Flags": 1}], index=6)
        command.until("run 6")
        assert command.end() == 0


def test_changes_during_a_run_are_joined(agent, tmp_path):
    agent.put("/v1/kv/w", [PAIR], index=5)
    script = "echo run $CONSUL_INDEX; while [ ! -e $OUT/go ]; do sleep 0.02; done"
    with Command(tmp_path, "-type=key", "-key=w", script) as command:
        command.until("run 5")
        for index in range(6, 10):
            agent.put("/v1/kv/w", [PAIR | {"Flags": index}], index=index)
            asked_from(agent, index)
        (tmp_path / "go").touch()
        command.until("run 9")
        assert command.out.read_text().split() == ["run", "5", "run", "9"]
        assert command.end() == 0


def test_only_changed_content_is_handled(agent, tmp_path):
    agent.put("/v1/kv/w", [PAIR], index=50)
    script = "echo run $CONSUL_INDEX; while [ ! -e $OUT/go ]; do sleep 0.02; done"
    with Command(tmp_path, "-type=key", "-key=w", script) as command:
        command.until("run 50")
        # There and back while the handler runs.
        agent.put("/v1/kv/w", [PAIR | {"Flags": 1}], index=51)
        asked_from(agent, 51)
        agent.put("/v1/kv/w", [PAIR], index=52)
        asked_from(agent, 52)
        (tmp_path / "go").touch()
        # A restored cluster: indexes begin anew, the content is the same.
        agent.put("/v1/kv/w", [PAIR], index=7)
        asked_from(agent, 7)
        agent.put("/v1/kv/w", [PAIR | {"Flags": 2}], index=8)
        command.until("run 8")
        assert command.out.read_text().split() == ["run", "50", "run", "8"]
        assert command.end() == 0


def test_a_signal_reaches_the_running_handler(agent, tmp_path):
    agent.put("/v1/kv/w", [PAIR], index=5)
    loop = "while kill -0 $PPID; do sleep 0.05; done"
    script = f"trap 'echo told; exit 0' INT; echo on; {loop}"
    with Command(tmp_path, "-type=key", "-key=w", script) as command:
        command.until("on\n")
        assert command.end() == 0
        assert "told" in command.out.read_text()


def test_an_event_has_the_index_that_its_id_gives():
    assert event_index({"ID": "00000000-0000-0000-0000-000000000001"}) == 1


def test_shapes_are_the_go_apis():
    entry = {
        "Node": {"ID": "i", "Node": "n", "Extra": 1},
        "Service": {
            "ID": "w",
            "TaggedAddresses": {},
            "Proxy": {"Mode": "", "MeshGateway": {"Mode": ""}, "Expose": {}},
            "Connect": {"Native": False},
            "PeerName": "",
        },
        "Checks": [{"CheckID": "c", "Definition": {}, "ExposedPort": 0}],
    }
    (made,) = shape("service", [entry])
    assert list(made["Node"])[:3] == ["ID", "Node", "Address"]
    assert "Extra" not in made["Node"]
    assert made["Service"]["Proxy"] == {"MeshGateway": {}, "Expose": {}}
    assert made["Service"]["Connect"] == {}
    assert "TaggedAddresses" not in made["Service"]
    assert made["Checks"][0]["Definition"]["Interval"] == "0s"
    assert made["Checks"][0]["ExposedPort"] == 0
    assert dumps({"a": "<&"}) == '{"a":"\\u003c\\u0026"}'
    with pytest.raises(ValueError, match="not a list"):
        shape("nodes", {"a": 1})
