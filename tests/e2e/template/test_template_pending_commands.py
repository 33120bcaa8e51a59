"""A written change stays pending until its command has succeeded."""

import json
import os
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import suppress

import pytest
from running_agent import free_port
from template_process import PROGRAM, run, starter, until

from pyconsul_client.oneshot import request
from pyconsul_client.options import resolve

MARKERS = ".local/state/pyconsul/pending-commands/*"
CONTAINER = "unshare", "--map-root-user", "--pid", "--kill-child", "--mount-proc"


@pytest.fixture
def start(tmp_path, agent):
    agent.put("/v1/kv/app/v", b"1")
    yield from starter(tmp_path, agent.ports["http"])


@pytest.fixture
def configure(tmp_path):
    address = f"127.0.0.1:{free_port()}"

    def write(command, kind="template", **more):
        block = {"contents": "{{ key('app/v') | parse_int }}", "destination": "d/out"}
        config = {"status_addr": address, "template": [block]}
        if kind == "template":
            block |= {"command": command, **more}
        else:
            block[kind], config[kind] = "g", {"g": {"command": command}}
        if kind == "atomic_dir":
            block["destination"], config[kind]["g"]["path"] = "out", "d"
        (tmp_path / "c.json").write_text(json.dumps(config))

    return write


def status(folder):
    return run(folder, "status", "-config=c.json")


def verdicts(folder):
    address = json.loads((folder / "c.json").read_text())["status_addr"]
    health = request("GET", "/health", options=resolve({}, address=address))[0]
    return status(folder).returncode, health


@pytest.mark.parametrize("kind", ["template", "notify", "atomic_dir"])
def test_a_failed_command_survives_reloads(start, configure, tmp_path, kind):
    configure("false", kind)
    tool = start("-config=c.json")
    tool.said("retrying in")
    tool.send(signal.SIGHUP)
    tool.said("configuration reloaded")
    failing = status(tmp_path)
    assert failing.returncode == 14
    assert "command false: exit status 1" in failing.stdout
    configure("cp d/out live", kind)
    tool.send(signal.SIGHUP)
    tool.wrote("live", "1")
    until("status succeeds", lambda: verdicts(tmp_path) == (0, 200))


@pytest.mark.parametrize("kind", ["template", "notify", "atomic_dir"])
def test_a_failed_command_survives_restarts(start, configure, tmp_path, kind):
    configure("false", kind)
    for stop in (signal.SIGTERM, signal.SIGKILL):
        tool = start("-config=c.json")
        tool.said("retrying in")
        tool.send(stop)
        tool.process.wait(60)
        assert len(list(tmp_path.glob(MARKERS))) == 1
        assert os.listdir(tmp_path / "d") == ["out"]
    configure("cp d/out live", kind)
    start("-config=c.json").wrote("live", "1")
    until("no marker is left", lambda: not any(tmp_path.glob(MARKERS)))


@pytest.mark.parametrize("has_attributes", [True, False])
@pytest.mark.parametrize("homes", [("/dev/null",) * 3, ("a", "b", "c")], ids=str)
def test_a_failed_command_needs_no_lasting_home(
    start, configure, tmp_path, homes, has_attributes
):
    (tmp_path / "d").mkdir()
    if not has_attributes:
        fill_attributes(tmp_path / "d")
    configure("find d -type f >> runs; test -e repaired")
    for home, code in zip(homes, (14, 0, 0), strict=True):
        tool = start("-once", "-config=c.json", HOME=str(tmp_path / home))
        assert tool.process.wait(60) == code
        (tmp_path / "repaired").touch()
    assert (tmp_path / "runs").read_text() == "d/out\n" * 2
    assert os.listdir(tmp_path / "d") == ["out"]


@pytest.mark.parametrize("has_times", [True, False])
def test_a_command_sees_only_outputs(start, configure, tmp_path, has_times):
    (tmp_path / "d").mkdir()
    fill_attributes(tmp_path / "d")
    # Without access times, this is a file system that is mounted with strictatime.
    (tmp_path / "sitecustomize.py").write_text("import os; os.utime = lambda *_, ns: 0")
    variables = {} if has_times else {"PYTHONPATH": str(tmp_path)}
    configure("ls -A d >> runs; test $(wc -l < runs) -ge 2")
    for code in (14, 0):
        with tempfile.TemporaryDirectory(dir="/dev/shm") as home:
            tool = start("-once", "-config=c.json", HOME=home, **variables)
            assert tool.process.wait(60) == code
    assert (tmp_path / "runs").read_text() == "out\n" * 2
    assert (tmp_path / "d/out").stat().st_atime <= time.time()


def test_an_interrupted_command_needs_no_lasting_home(start, configure, tmp_path):
    (tmp_path / "d").mkdir()
    fill_attributes(tmp_path / "d")
    configure("printf x >> runs; kill -9 $PPID")
    for _ in range(2):
        with tempfile.TemporaryDirectory(dir="/dev/shm") as home:
            start("-once", "-config=c.json", HOME=home).process.wait(60)
    assert (tmp_path / "runs").read_text() == "xx"


@pytest.fixture
def container(start):
    """Return a function that starts an entry point as PID 1; ``$@`` is the tool."""
    if not shutil.which("unshare") or subprocess.call([*CONTAINER, "true"]):
        pytest.skip("needs a PID namespace")

    def begin(script, *flags, shell="sh", **variables):
        program = *CONTAINER, shell, "-c", script, "-", PROGRAM
        return start("-config=c.json", *flags, program=program, **variables)

    return begin


@pytest.mark.parametrize(
    ("place", "kind"),
    [("home", "notify"), ("attribute", "atomic_dir"), ("access time", "template")],
)
def test_a_resumed_command_fails_one_container_and_stays_pending(
    agent, container, configure, tmp_path, place, kind
):
    def codes(count):
        home = str(tmp_path) if place == "home" else os.devnull
        runs = (container('"$@" || exit', "-once", HOME=home) for _ in range(count))
        return [tool.process.wait(60) for tool in runs]

    if place != "attribute":
        (tmp_path / "d").mkdir()
        fill_attributes(tmp_path / "d")
    configure("test -e running && cat d/out >> loaded", kind)
    assert codes(4) == [14, 14, 0, 0]
    agent.put("/v1/kv/app/v", b"2")
    assert codes(1) == [14]
    (tmp_path / "running").touch()
    assert codes(2) == [0, 0]
    assert (tmp_path / "loaded").read_text() == "2"


@pytest.mark.parametrize("has_home", [True, False])
def test_a_retry_loop_sees_each_failure_also_after_a_restart(
    container, configure, tmp_path, has_home
):
    configure("false")
    home = str(tmp_path) if has_home else os.devnull
    for attempts in ("1 2 3", "1 2", "1"):
        loop = f'for _ in {attempts}; do "$@"; echo $? >> codes; done'
        container(loop, "-once", HOME=home).process.wait(60)
    assert (tmp_path / "codes").read_text().split() == ["14"] * 6


def test_a_unit_sees_each_failure_after_a_boot(container, configure, tmp_path):
    configure("false")
    (init := tmp_path / "systemd").symlink_to(shutil.which("sh"))
    runs = (container('"$@" || exit', "-once", shell=str(init)) for _ in range(3))
    assert [tool.process.wait(60) for tool in runs] == [14] * 3


@pytest.mark.skipif(
    os.path.realpath("/proc/self/ns/pid").rpartition("/")[2] != "pid:[4026531836]",
    reason="needs the host's PID namespace",
)
def test_a_host_reports_each_failure_after_a_boot(start, configure, tmp_path):
    (tmp_path / "d").mkdir()
    fill_attributes(tmp_path / "d")
    configure("false")
    for _ in range(3):
        assert start("-once", "-config=c.json").process.wait(60) == 14
        for marker in tmp_path.glob(MARKERS):
            os.utime(marker, (1, 1))  # It is now older than PID 1.


def test_a_new_state_directory_counts_as_a_container(start, configure, tmp_path):
    configure("false")
    runs = (start("-once", "-config=c.json", HOME=str(tmp_path / n)) for n in "abcc")
    assert [tool.process.wait(60) for tool in runs] == [14, 14, 0, 14]


@pytest.mark.parametrize(
    ("flags", "settings"),
    [(["-command-error-fatal"], {}), ([], {"on_command_error": "exit"})],
)
def test_an_explicitly_fatal_command_fails_each_single_run(
    start, configure, tmp_path, flags, settings
):
    configure("false", **settings)
    arguments = "-once", "-config=c.json", *flags
    runs = (start(*arguments, HOME=str(tmp_path / n)) for n in "abcd")
    assert [tool.process.wait(60) for tool in runs] == [14] * 4


def test_a_resumed_command_lets_the_child_start(container, configure):
    configure("test -e running && cp d/out live")
    flags = "-command-error-fatal", "-exec=touch running; exec sleep 99"
    runs = (container('"$@" || exit', *flags) for _ in range(2))
    assert [tool.process.wait(60) for tool in runs] == [14, 14]
    tool = container('"$@" || exit', *flags)
    tool.wrote("live", "1")
    tool.end(signal.SIGKILL)  # unshare ignores SIGTERM.


def fill_attributes(directory):
    """Use up the space for attributes, so that the file system rejects another."""
    for size in (2000, 200, 0) if hasattr(os, "setxattr") else ():
        with suppress(OSError):
            for number in range(500):
                os.setxattr(directory, f"user.{size}-{number}", bytes(size))


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_creates_nothing_in_another_users_home(start, configure, tmp_path):
    (home := tmp_path / "home").mkdir()
    os.chown(home, 4242, 4242)
    configure("false")
    for _ in range(2):
        assert start("-once", "-config=c.json", HOME=str(home)).process.wait(60) == 14
    assert os.listdir(home) == []


def test_a_command_that_ends_the_tool_is_resumed_once(start, configure, tmp_path):
    configure("printf x >> runs; kill -9 $PPID")
    codes = [start("-once", "-config=c.json").process.wait(60) for _ in range(3)]
    assert codes == [-9, -9, 0]
    assert (tmp_path / "runs").read_text() == "xx"


def test_a_marker_of_version_0_4_is_honoured_once(start, configure, tmp_path):
    configure("ls -A d >> runs")
    (tmp_path / "d").mkdir()
    (tmp_path / "d/out").write_text("1")
    (tmp_path / "d/.pyconsul-pending-762069bc07a6").touch()
    for _ in range(2):
        assert start("-once", "-config=c.json").process.wait(60) == 0
    assert (tmp_path / "runs").read_text() == "out\n"


def test_a_command_that_reloads_the_tool_finishes(agent, start, configure, tmp_path):
    configure("printf '<' >> runs; kill -HUP $PPID; sleep 0.2; cat d/out >> runs")
    tool = start("-config=c.json")
    tool.said("configuration reloaded")
    agent.put("/v1/kv/app/v", b"2")
    tool.said("configuration reloaded", 2)
    assert (tmp_path / "runs").read_text() == "<1<2"


def test_a_failing_command_that_reloads_the_tool_backs_off(start, configure):
    configure("kill -HUP $PPID; sleep 0.2; false")
    start("-config=c.json").said("retrying in 2s")


@pytest.mark.parametrize(
    ("value", "log"), [(b"x", "keeping"), (b"2", "rolled back"), (b"3", "not updated")]
)
def test_status_fails_until_the_value_is_reverted(
    agent, start, configure, tmp_path, value, log
):
    configure(
        "grep 1 d/out > live", on_command_error="rollback", check="grep -v 3 {{path}}"
    )
    tool = start("-config=c.json")
    tool.wrote("live", "1\n")
    agent.put("/v1/kv/app/v", value)
    tool.said(log)
    assert verdicts(tmp_path) == (14, 503)
    agent.put("/v1/kv/app/v", b"1")
    until("status succeeds", lambda: verdicts(tmp_path) == (0, 200))


def test_status_fails_while_a_childs_reload_does(agent, start, configure, tmp_path):
    configure("true")
    child = {
        "command": "echo started; exec sleep 99",
        "reload_command": "test -f works",
    }
    (tmp_path / "child.json").write_text(json.dumps({"exec": child}))
    tool = start("-config=c.json", "-config=child.json")
    tool.said("started")
    agent.put("/v1/kv/app/v", b"2")
    tool.said("retrying in")
    assert verdicts(tmp_path) == (14, 503)
    (tmp_path / "works").touch()
    until("status succeeds", lambda: verdicts(tmp_path) == (0, 200))


def test_status_fails_while_a_key_is_missing(agent, start, configure, tmp_path):
    configure("true")
    (tool := start("-config=c.json")).wrote("d/out", "1")
    agent.request("DELETE", "/v1/kv/app/v")
    until("it waits", lambda: "waits for key" in status(tmp_path).stdout)
    assert verdicts(tmp_path) == (14, 503)
    tool.said("keeping the last good value of key app/v: it was deleted")


def test_status_fails_while_a_lookup_is_denied(start, configure, tmp_path):
    configure("true")
    start("-config=c.json", CONSUL_HTTP_TOKEN="").said("key app/v")
    denied = status(tmp_path)
    assert denied.returncode == 14
    assert " failed\n" in denied.stdout
