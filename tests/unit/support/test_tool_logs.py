"""Log files, put aside by size and age or moved away; syslog."""

from __future__ import annotations

import logging
import os
import re
import socket
from pathlib import Path
from typing import Any

import pytest
from manual_clock import Clock

from pyconsul_support.runtime.log_handlers import Naming, RotatingFile, SyslogHandler
from pyconsul_support.runtime.syslog import INFO, MESSAGE_BYTES, Syslog


def line(text: str) -> logging.LogRecord:
    return logging.LogRecord("agent", logging.INFO, "file", 1, text, None, None)


def file(path: Path | str, clock: Clock, **limits: Any) -> RotatingFile:
    handler = RotatingFile(str(path), clock=clock, **limits)
    handler.setFormatter(logging.Formatter("%(message)s"))
    return handler


def test_a_file_is_rotated_by_size(tmp_path: Path) -> None:
    clock = Clock()
    handler = file(tmp_path / "a.log", clock, max_bytes=10)
    for text in ("first", "second", "third"):
        clock.now += 1
        handler.emit(line(text))
    handler.close()
    assert (tmp_path / "a.log").read_text() == "third\n"
    (old,) = tmp_path.glob("a-*.log")
    assert old.name == "a-1000000003000000000.log"
    assert old.read_text() == "first\nsecond\n"


def test_a_file_is_rotated_by_age_and_goes_on_where_it_was(tmp_path: Path) -> None:
    clock = Clock()
    (tmp_path / "a.log").write_text("before\n")
    handler = file(tmp_path / "a.log", clock, period_s=60)
    handler.emit(line("one"))
    clock.now += 59
    handler.emit(line("two"))
    clock.now += 1
    handler.emit(line("three"))
    handler.close()
    assert (tmp_path / "a.log").read_text() == "three\n"
    (old,) = tmp_path.glob("a-*.log")
    assert old.read_text() == "before\none\ntwo\n"


def test_a_device_is_not_rotated(tmp_path: Path) -> None:
    clock = Clock()
    reader = os.open(_pipe(tmp_path / "log"), os.O_RDONLY | os.O_NONBLOCK)
    handler = file(tmp_path / "log", clock, max_bytes=1, period_s=1)
    for text in ("one", "two", "three"):
        clock.now += 60
        handler.emit(line(text))
    handler.close()
    assert os.read(reader, 100) == b"one\ntwo\nthree\n"
    os.close(reader)
    assert [one.name for one in tmp_path.iterdir()] == ["log"]


def _pipe(path: Path) -> Path:
    os.mkfifo(path)
    return path


@pytest.mark.parametrize(("most", "left"), [(0, 4), (2, 2), (-1, 0)])
def test_so_many_old_files_are_kept(tmp_path: Path, most: int, left: int) -> None:
    clock = Clock()
    (tmp_path / "a-note.log").write_text("not ours")
    handler = file(tmp_path / "a.log", clock, max_bytes=1, max_files=most)
    for number in range(5):
        clock.now += 1
        handler.emit(line(str(number)))
    handler.close()
    old = sorted(tmp_path.glob("a-1*.log"))
    assert [path.read_text() for path in old] == [
        f"{number}\n" for number in range(4 - left, 4)
    ]
    assert (tmp_path / "a-note.log").exists()


def test_in_a_directory_every_file_has_a_stamp(tmp_path: Path) -> None:
    clock = Clock()
    folder = f"{tmp_path}/new/"
    handler = file(folder, clock, max_bytes=1, name="consul.log")
    handler.emit(line("one"))
    handler.emit(line("two"))
    handler.close()
    names = sorted(os.listdir(folder))
    assert [bool(re.fullmatch(r"consul-\d{19}\.log", one)) for one in names] == [
        True,
        True,
    ]
    texts = [Path(folder, one).read_text() for one in names]
    assert texts == ["one\n", "two\n"]


def test_a_file_that_cannot_be_rotated_is_written_on(tmp_path: Path) -> None:
    clock = Clock()
    folder = tmp_path / "logs"
    handler = file(folder / "a.log", clock, max_bytes=1)
    handler.emit(line("one"))
    folder.rename(tmp_path / "old")
    folder.write_text("in the way")
    handler.emit(line("two"))
    assert (tmp_path / "old" / "a.log").read_text() == "one\ntwo\n"
    assert handler.lost == 0
    handler.close()
    handler.emit(line("three"))
    assert handler.lost == 1
    with pytest.raises(OSError, match=r"denied|exists|Not a directory"):
        file("/dev/null/a.log", clock)


def test_a_file_that_was_moved_away_is_opened_anew(tmp_path: Path) -> None:
    path, aside = tmp_path / "a.log", tmp_path / "a.log.1"
    handler = file(path, Clock())
    handler.emit(line("one"))
    path.rename(aside)
    handler.emit(line("two"))
    path.unlink()
    handler.reopen()
    assert path.read_text() == ""
    handler.emit(line("three"))
    os.truncate(path, 0)  # As logrotate's copytruncate does.
    handler.emit(line("four"))
    handler.close()
    handler.reopen()
    assert (aside.read_text(), path.read_text()) == ("one\n", "four\n")


def test_an_exact_limit_is_never_passed(tmp_path: Path) -> None:
    clock = Clock()
    naming = Naming(lambda now: f"{now:.0f}", r"\d{10}")
    handler = file(tmp_path / "a", clock, max_bytes=10, exact=True, naming=naming)
    for text in ("first", "too long for it", "a", "b"):
        clock.now += 1
        handler.emit(line(text))
    handler.close()
    found = {one.name: one.read_text() for one in tmp_path.iterdir()}
    assert found == {
        "a-1000000002": "first\n",
        "a-1000000003": "too long for it\n",
        "a": "a\nb\n",
    }


def bound(path: Path) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    sock.bind(str(path))
    sock.settimeout(60)
    return sock


def syslog(path: Path, udp: tuple[str, int] = ("::1", 1)) -> Syslog:
    return Syslog("tool", "local3", sockets=[str(path)], udp=udp)


def test_syslog_messages(tmp_path: Path) -> None:
    with bound(tmp_path / "log") as sock:
        handler = SyslogHandler(syslog(tmp_path / "log"))
        levels = (logging.CRITICAL, logging.ERROR, logging.WARNING, logging.INFO)
        for level, severity in zip(
            (*levels, logging.DEBUG, 5), b"\2\3\4\6\7\7", strict=True
        ):
            made = line("a\0b")
            made.levelno = level
            handler.emit(made)
            text = sock.recv(MESSAGE_BYTES).decode()
            assert re.fullmatch(
                rf"<{19 * 8 + severity}>\w{{3}} [ \d]\d \d\d:\d\d:\d\d "
                rf"tool\[{os.getpid()}\]: a\\0b",
                text,
            )
        handler.close()


def test_a_syslog_that_listens_for_streams(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(str(tmp_path / "log"))
        sock.listen()
        sock.settimeout(60)
        target = syslog(tmp_path / "log")
        target.send(INFO, "one")
        with sock.accept()[0] as connection:
            assert connection.recv(MESSAGE_BYTES).endswith(b": one\0")
        target.close()


def test_a_syslog_that_was_started_anew_is_found(tmp_path: Path) -> None:
    path = tmp_path / "log"
    target = syslog(path)
    with bound(path):
        target.send(INFO, "x" * 2 * MESSAGE_BYTES)
    os.unlink(path)
    with bound(path) as sock:
        target.send(INFO, "again")
        assert sock.recv(MESSAGE_BYTES).endswith(b": again")
    target.close()
    assert target.lost == 0


def test_without_a_socket_syslog_is_udp_or_lost(tmp_path: Path) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        sock.settimeout(60)
        target = syslog(tmp_path / "none", sock.getsockname())
        target.send(INFO, "by udp")
        assert sock.recv(MESSAGE_BYTES).endswith(b": by udp")
        target.close()
    target = syslog(tmp_path / "none")
    target.send(INFO, "lost")
    target.send(INFO, "lost")
    target.close()
    assert target.lost == 2
    with pytest.raises(ValueError, match="invalid syslog facility: x"):
        Syslog("tool", "x")


def test_rotation_keeps_the_newest_files_after_the_clock_went_back(tmp_path):
    now = [1.9e9]
    handler = RotatingFile(
        str(tmp_path / "a.log"), period_s=60, max_files=2, clock=lambda: now[0]
    )
    for number, step in enumerate((0, 61, 61, -7200, 61, 61)):
        now[0] += step
        handler.emit(logging.makeLogRecord({"msg": str(number)}))
    handler.close()
    assert sorted(path.read_text() for path in tmp_path.iterdir()) == [
        "3\n",
        "4\n",
        "5\n",
    ]
