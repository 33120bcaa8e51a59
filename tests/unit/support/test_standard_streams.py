"""Who reads a log does not stop who writes it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from pyconsul_support.system.standard_streams import (
    LINES_MAX,
    QUEUE_BYTES,
    StreamWriter,
)


def test_what_a_slow_reader_leaves_is_written_later_in_order():
    reader, writer = os.pipe()
    output = StreamWriter(writer)
    lines = [b"%06d %s\n" % (number, b"x" * 100) for number in range(2000)]
    for line in lines:
        output.write(line)
    with open(reader, "rb") as file:
        for line in lines:
            assert file.readline() == line
        output.flush()
        output.write(b"now\n")
        assert file.readline() == b"now\n"
    assert output.lost == 0
    output.write(b"nobody reads any more\n")
    os.close(writer)
    output.write(b"and then it is closed\n")
    assert output.lost == 2


def test_only_so_many_lines_wait_for_a_reader():
    reader, writer = os.pipe()
    output = StreamWriter(writer)
    for _ in range(LINES_MAX + 100):
        output.write(b"x" * 1000 + b"\n")
    assert 0 < output.lost < 100
    os.close(reader)
    output.flush()
    os.close(writer)


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no /dev/full")
def test_a_full_disk_is_no_error():
    with open("/dev/full", "wb") as full:
        output = StreamWriter(full.fileno())
        output.write(b"line\n")
    assert output.lost == 1


def test_closed_streams_are_opened_before_files_get_their_numbers(tmp_path: Path):
    program = """if True:
        import os, sys
        from pyconsul_support.system.standard_streams import open_closed_streams
        open_closed_streams()
        print("lost")
        sys.stdout.flush()
        with open(sys.argv[1], "w") as file:
            file.write(f"{file.fileno() > 2} {sys.stdin.read()!r}")
    """
    seen = tmp_path / "seen"
    command = [sys.executable, "-c", program, str(seen)]
    shell = ["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh", *command]
    assert subprocess.run(shell, check=False).returncode == 0
    assert seen.read_text() == "True ''"


def test_only_so_many_bytes_wait_for_a_reader():
    reader, writer = os.pipe()
    output = StreamWriter(writer)
    for _ in range(100):
        output.write(b"x" * (QUEUE_BYTES // 50) + b"\n")
    assert 45 <= output.lost <= 50
    os.close(reader)
    output.flush()
    os.close(writer)
