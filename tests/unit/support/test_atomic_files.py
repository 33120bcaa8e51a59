"""Files replaced as a whole."""

from __future__ import annotations

import contextlib
import errno
import os
from pathlib import Path

import pytest

from pyconsul_support.system.atomic_files import replace_file, replacing


def test_a_file_gets_its_content_and_mode(tmp_path: Path) -> None:
    path = tmp_path / "file"
    replace_file(path, b"secret")
    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (b"secret", 0o600)
    with path.open("rb") as old:
        replace_file(path, b"new", 0o664, lasting=True)
        assert old.read() == b"secret"
    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (b"new", 0o664)
    assert os.listdir(tmp_path) == ["file"]


def test_what_fails_leaves_the_old_file_and_nothing_else(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")

    def full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patched:
        patched.setattr(os, "fsync", full)
        with pytest.raises(OSError, match="No space"):
            replace_file(path, b"new")
    with contextlib.suppress(KeyboardInterrupt), replacing(path) as file:
        file.write(b"half")
        raise KeyboardInterrupt
    with pytest.raises(FileNotFoundError):
        replace_file(tmp_path / "none" / "file", b"")
    assert path.read_bytes() == b"old"
    assert os.listdir(tmp_path) == ["file"]


def test_several_may_write_one_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    with replacing(path) as first, replacing(path) as second:
        first.write(b"1")
        second.write(b"2")
    assert path.read_bytes() == b"1"
    assert os.listdir(tmp_path) == ["file"]
