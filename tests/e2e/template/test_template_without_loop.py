"""``-once`` has the same results with and without an event loop."""

import os
import re
import shutil
import signal
import socket
import time
from contextlib import suppress

import pytest
from agent_stub import Stub, serving
from template_process import run, write

from pyconsul_template.settings.plans import Settings, TemplatePlan

KEY = '{{ key "app/a" }}'
CASES = {
    "key": [{"contents": KEY}],
    "default": [{"contents": '{{ keyOrDefault "app/none" "x" }}'}],
    "nested": [{"contents": '{{ key (key "app/next") }}'}],
    "tree": [{"contents": '{{ range tree "app" }}{{ .Key }}={{ .Value }} {{ end }}'}],
    "service": [{"contents": '{{ range service "web" }}{{ .Port }}{{ end }}'}],
    "no instance": [{"contents": '{{ len (service "none") }}'}],
    "jinja": [{"contents": "{{ key('app/a') }}", "syntax": "jinja2"}],
    "unchanged": [{"contents": "old\n1\n2\n3\n", "perms": "0600"}],
    "backup": [{"contents": KEY, "backup": True, "perms": "0640"}],
    "extra file": [
        {"contents": '{{ key "app/a" | writeToFile "extra" "" "" "0644" }}'}
    ],
    "empty": [{"contents": '{{ keyOrDefault "app/none" "" }}', "on_empty": "fail"}],
    "short": [{"contents": KEY, "min_ratio": 0.9}],
    "unwritable": [{"contents": "b", "destination": "0/file"}],
    "error": [{"contents": '{{ key "app/next" | parseInt }}'}],
    "other output": [{"contents": "a"}, {"contents": '{{ file "0" }}'}],
}


def outcome(folder, templates, *flags, **env):
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    (folder / "0").write_text("old\n1\n2\n3\n")
    blocks = [
        {"destination": str(index), "syntax": "go", **template}
        for index, template in enumerate(templates)
    ]
    done = run(folder, "-once", write(folder, *blocks), *flags, **env)
    files = {p.name: (p.read_bytes(), p.stat().st_mode) for p in folder.iterdir()}
    return (
        done.returncode,
        done.stdout,
        re.sub(r"(?m)^\S+ \S+ ", "", done.stderr),
        files,
    )


def assert_alike(folder, templates, *flags, **env):
    """Return the outcome. A PID file makes the tool start its event loop at once."""
    direct = outcome(folder, templates, *flags, **env)
    assert direct == outcome(folder, templates, *flags, "-pid-file=pid", **env)
    return direct


@pytest.fixture
def address(agent):
    agent.put("/v1/kv/app/a", b"1")
    agent.put("/v1/kv/app/next", b"app/a")
    agent.put("/v1/agent/service/register", {"Name": "web", "Port": 80})
    return f"-consul-addr=127.0.0.1:{agent.ports['http']}"


def test_the_status_the_log_and_the_files_are_the_same(tmp_path, address):
    folder = tmp_path / "run"
    found = {name: assert_alike(folder, case, address) for name, case in CASES.items()}
    failed = {name for name, (status, *_) in found.items() if status}
    assert failed == {"empty", "short", "unwritable", "error"}
    assert found["nested"][3]["0"][0] == b"1"
    assert assert_alike(folder, CASES["key"], address, "-dry")[1].endswith("0\n1\n")
    log = assert_alike(folder, CASES["key"], address, "-log-level=info")[2]
    assert log.endswith("+0 -3 lines (key app/a)\n")


def test_acls_are_reported_in_the_same_way(tmp_path, agent, address):
    narrow = agent.new_token('key "app/a" { policy = "read" }')
    statuses = [
        assert_alike(tmp_path / "run", CASES[name], address, CONSUL_HTTP_TOKEN=token)[0]
        for token, name in [(narrow, "tree"), (narrow, "nested"), ("", "service")]
    ]
    assert statuses == [0, 14, 14]


def test_the_event_loop_repeats_only_an_unfinished_request(tmp_path):
    loop = '{{ range $n := loop 300 }}{{ key (printf "%s%d" $a $n) }}{{ end }}'
    template = {"contents": '{{ $a := key "a" }}{{ if $a }}' + loop + "{{ end }}"}
    with serving(Stub()) as server:
        address = f"-consul-addr=127.0.0.1:{server.server_port}"
        files = outcome(tmp_path / "run", [template], address, "-max-stale=0")[3]
    assert files["0"][0] == b"x" * 300
    assert len(server.seen) - 1 <= len(set(server.seen)) == 301


@pytest.mark.skipif(os.name == "nt", reason="Windows has no such signals")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("more", [(), ("-pid-file=pid",)])
def test_a_stop_signal_during_the_first_request(tmp_path, start, number, more):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(30)
        flags = "-once", write(tmp_path, _template(KEY)), *more
        tool = start(*flags, f"-consul-addr=127.0.0.1:{silent.getsockname()[1]}")
        with silent.accept()[0]:
            tool.send(number)
            assert tool.process.wait(9) == 12  # The request would wait for 10 s.
    assert not (tmp_path / "out").exists()


def test_the_timeout_ends_a_response_that_keeps_arriving(tmp_path, start):
    with socket.create_server(("127.0.0.1", 0)) as slow:
        slow.settimeout(30)
        flags = "-once", "-once-timeout=1s", write(tmp_path, _template(KEY))
        tool = start(*flags, f"-consul-addr=127.0.0.1:{slow.getsockname()[1]}")
        with slow.accept()[0] as connection, suppress(ConnectionError):
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 9999\r\n\r\n")
            for _ in range(3000):
                connection.sendall(b" ")
                time.sleep(0.01)
            pytest.fail("the tool is still reading")
        assert tool.process.wait(30) == 14


@pytest.mark.skipif(os.name == "nt", reason="The plugins are shell commands")
def test_a_plugin_runs_and_a_dump_prints_only_once(tmp_path, address):
    def result(contents):
        return outcome(tmp_path / "run", [{"contents": contents}], address)

    failing = '{{ plugin "sh" "-c" "echo called >>calls; exit 1" }}'
    assert result(failing)[3]["calls"][0] == b"called\n"
    empty = '{{ range service "none" }}{{ end }}'
    piped = '{{ key "app/a" | plugin "sh" "-c" "echo $0 >>calls" }}'
    assert result(piped + empty)[3]["calls"][0] == b"1\n"
    assert result('{{ key "app/a" | spew_dump }}' + empty)[1].count("\n") == 1


def test_a_later_template_includes_the_new_output_of_an_earlier_one(tmp_path, address):
    (tmp_path / "part").write_text("old")
    (tmp_path / "part.j2").write_text("new")
    (tmp_path / "main.j2").write_text('{{ key("app/a") }} {% include "part" %}')
    run(tmp_path, "-once", "-template=part.j2:part", "-template=main.j2:out", address)
    assert (tmp_path / "out").read_text() == "1 new"


def _template(contents):
    return {"contents": contents, "destination": "out", "syntax": "go"}


def test_each_setting_was_considered():
    """If a new setting needs the event loop, add it to ``once.is_simple``."""
    counts = len(Settings.keys), len(Settings.__annotations__)
    assert (*counts, len(TemplatePlan.__struct_fields__)) == (46, 16, 21)
