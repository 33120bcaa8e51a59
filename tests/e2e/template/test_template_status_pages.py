"""What pyconsul-template's status shows of texts, and with what it ends."""

from __future__ import annotations

import http.client
import json
import signal
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from running_agent import RunningAgent, free_port
from shared_fixtures import start_template_with_key  # noqa: F401
from template_process import Start, until, write


@pytest.fixture
def tmp_path() -> Iterator[Path]:
    """A directory that other users can enter, unlike pytest's."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        (path := Path(name).resolve()).chmod(0o755)
        yield path


ONE = {"contents": "{{ key('a') }}\n", "destination": "out"}


class UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: Path) -> None:
        super().__init__("localhost", timeout=20)
        self.path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(20)
        self.sock.connect(str(self.path))


def page(where: int | Path, target: str, host: str = "") -> tuple[int, str, bytes]:
    """Return status, content type and body of a page of the status."""
    if isinstance(where, int):
        connection = http.client.HTTPConnection("127.0.0.1", where, timeout=20)
    else:
        connection = UnixConnection(where)
    connection.request("GET", target, headers={"Host": host} if host else {})
    answer = connection.getresponse()
    found = answer.status, answer.headers["Content-Type"], answer.read()
    connection.close()
    return found


def test_the_text_of_each_template_is_a_page(
    tmp_path: Path, start: Start, agent: RunningAgent
) -> None:
    agent.put("/v1/kv/e/x", b"one")
    agent.put("/v1/kv/e/y", b"two")
    wide = {
        "contents": "é\n{{ key('a') }}",
        "destination": "wide",
        "encoding": "utf-16-le",
        "newline": "crlf",
    }
    waits = {"contents": "{{ key('none') }}", "destination": "waits"}
    many = {
        "contents": "is {{ item.value }}",
        "for_each": "tree('e')",
        "destination": "made/{{ item.key }}",
    }
    port = free_port()
    config = write(tmp_path, ONE, wide, waits, many, status_addr=f"127.0.0.1:{port}")
    one = start(config)
    one.wrote("made/y", "is two")
    one.wrote("out", "1\n")
    plain = "text/plain; charset=utf-8"
    assert page(port, "/render/0") == (200, plain, b"1\n")
    # As it is in the file: its encoding and its line ends.
    until("the second", (tmp_path / "wide").exists)
    status, kind, body = page(port, "/render/1")
    assert (status, kind) == (200, "text/plain; charset=utf-16-le")
    assert body == (tmp_path / "wide").read_bytes() == "é\r\n1".encode("utf-16-le")
    assert page(port, "/render/2")[0] == 503
    assert page(port, "/render/2/0")[0] == 503
    listed = page(port, "/render/3")[2].decode()
    assert listed == f"0 {tmp_path}/made/x\n1 {tmp_path}/made/y\n"
    assert page(port, "/render/3/1") == (200, plain, b"is two")
    for wrong in ("4", "3/2", "x", "-1", "1" * 30, "3/1/1", ""):
        assert page(port, f"/render/{wrong}")[0] == 404, wrong
    assert f"0 {tmp_path}/out\n" in page(port, "/render")[2].decode()
    # The newest text, also where the file may not have it.
    agent.put("/v1/kv/a", b"2")
    one.wrote("out", "2\n")
    assert page(port, "/render/0")[2] == b"2\n"
    # A file that goes takes its page along.
    agent.request("DELETE", "/v1/kv/e/x")
    until("it is removed", lambda: not (tmp_path / "made/x").exists())
    until("one is left", lambda: page(port, "/render/3")[2] == b"is two")
    # The status itself never has a value.
    assert b"is two" not in page(port, "/status")[2]


def test_who_may_read_the_texts(tmp_path: Path, start: Start) -> None:
    port = free_port()
    address = f"127.0.0.1:{port}"
    one = start(write(tmp_path, ONE), f"-http-addr={address}")
    one.wrote("out", "1\n")
    assert page(port, "/render/0")[0] == 200
    assert page(port, "/render/0", f"localhost:{port}")[0] == 200
    # A web page whose own name was made to lead here.
    for name in (f"evil.example:{port}", "evil.example", "127.0.0.1.evil.example"):
        assert page(port, "/render/0", name)[0] == 403, name
        assert page(port, "/ready", name)[0] == 200
    assert one.end() == 0
    # Any other address shows them only when that was asked for.
    for flags, keys, status in (
        ((f"-status-addr=0.0.0.0:{port}",), {}, 403),
        ((f"-status-addr=0.0.0.0:{port}", "-status-render"), {}, 200),
        ((), {"status_addr": f"0.0.0.0:{port}", "status_render": True}, 200),
        ((), {"status_addr": address, "status_render": False}, 403),
        ((f"-status-addr={address}", "-status-render=false"), {}, 403),
    ):
        (tmp_path / "out").unlink()
        one = start(write(tmp_path, ONE, **keys), *flags)
        one.wrote("out", "1\n")
        until("it serves", lambda: page(port, "/ready")[0] == 200)
        assert page(port, "/render/0")[0] == status, (flags, keys)
        assert one.end() == 0
    (tmp_path / "out").unlink()
    one = start(write(tmp_path, ONE), "-status-addr=unix:s")
    one.wrote("out", "1\n")
    assert page(tmp_path / "s", "/render/0")[::2] == (200, b"1\n")


@pytest.mark.parametrize("keys", [{}, {"status_render": True}], ids=["default", "all"])
def test_a_private_file_and_its_values_need_status_render(
    tmp_path: Path, start: Start, agent: RunningAgent, keys: dict[str, bool]
) -> None:
    (tmp_path / "closed").mkdir(0o750)
    (tmp_path / "link").symlink_to("closed/linked")
    (tmp_path / "existing").touch(0o640)
    contents = '{{ key "a" | parseInt }}'
    templates = [
        {"contents": contents, "syntax": "go"} | own
        for own in (
            {"destination": "public"},
            {"destination": "mode", "perms": "0600"},
            {"destination": "held", "perms": "0640", "keep_last_good": "together"},
            {"destination": "closed/out"},
            {"destination": "link"},
            {"destination": "existing"},
        )
    ]
    port = free_port()
    one = start(write(tmp_path, *templates, status_addr=f"127.0.0.1:{port}", **keys))
    one.wrote("existing", "1")
    shown = [True] + [bool(keys)] * 5
    statuses = [page(port, f"/render/{n}")[0] for n in range(6)]
    assert statuses == [200 if each else 403 for each in shown]

    def errors() -> list[str]:
        return [t["error"] for t in json.loads(page(port, "/status")[2])["templates"]]

    agent.put("/v1/kv/a", b"plum-4711")
    until("all renders have failed", lambda: all(errors()))
    assert ["plum-4711" in error for error in errors()] == shown
    assert all("parseInt" in error and "key a" in error for error in errors())
    (tmp_path / "public").chmod(0o600)
    assert (b"plum-4711" in page(port, "/health")[2]) == bool(keys)
    one.said("plum-4711")


def test_the_status_of_a_stop(tmp_path: Path, start: Start) -> None:
    mine = {"kill_signal": "USR2"}
    for flags, keys, number, status in (
        ((), {}, signal.SIGTERM, 0),
        ((), {}, signal.SIGINT, 0),
        (("-exit-code-compat",), {}, signal.SIGTERM, 12),
        ((), {"exit_code_compat": True}, signal.SIGINT, 12),
        ((), {**mine, "exit_code_compat": True}, signal.SIGUSR2, 12),
        ((), mine, signal.SIGUSR2, 0),
        # Not the signal that was chosen, but an end in order all the same.
        ((), mine, signal.SIGTERM, 0),
    ):
        one = start(write(tmp_path, ONE, **keys), "-pid-file=pid", *flags)
        one.wrote("out", "1\n")
        assert one.end(number) == status, (flags, keys, number)
        assert not (tmp_path / "pid").exists()
        (tmp_path / "out").unlink()
