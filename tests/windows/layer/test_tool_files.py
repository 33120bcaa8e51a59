"""The files and settings of pyconsul-template and kv sync on Windows."""

import os
import random
from pathlib import Path

import pytest
import win32con
import win32file

from pyconsul_client.errors import ClientError
from pyconsul_replicate.sync.directory import Directory
from pyconsul_replicate.sync.selection import Selection
from pyconsul_replicate.sync.snapshot import BusyError, SourceError
from pyconsul_support.platform import files, paths, permissions
from pyconsul_template.cli import run as template
from pyconsul_template.errors import WriteError
from pyconsul_template.output.files import commit, stage
from pyconsul_template.settings.build import parse_template_flag
from pyconsul_template.settings.plans import Target, fixed_directory
from pyconsul_watch.seen_events import SeenFile


@pytest.mark.parametrize(
    "parts",
    [
        (r"C:\My App\in.j2", r"d:\out.cfg", r"C:\bin\reload.exe a:b"),
        ("C:/in.j2", r"\\server\share\out", ""),
        ("in.j2", r"\\?\C:\out", "echo"),
        ("a", "b", "c"),
    ],
)
def test_template_paths_can_have_drive_letters(parts):
    assert tuple(parse_template_flag(":".join(parts)).values()) == parts


def test_the_directory_of_a_pattern_can_have_backslashes():
    assert fixed_directory(r"C:\sites\a-{{ item }}.conf") == Path("C:/sites")
    assert fixed_directory(r"C:\{{ item }}") == Path("C:/")


def write(path, content, **settings):
    commit(stage(Target(path=path, **settings), content))


def test_a_destination_keeps_its_newlines_and_stays_private(tmp_path):
    path = tmp_path / "my app" / "out.cfg"
    write(path, b"old", mode=0o600, create_directories=True)
    write(path, b"a\nb\r\n\x1a", keep_backup=True)
    assert path.read_bytes() == b"a\nb\r\n\x1a"
    assert Path(f"{path}.bak").read_bytes() == b"old"
    assert permissions.mode_of(path, path.stat()) == 0o600


def test_a_destination_that_is_held_open_is_updated_if_possible(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "HELD_OPEN_TIMEOUT_S", 0.05)
    path = tmp_path / "out.cfg"
    path.write_bytes(b"the first")
    with open(path, "rb"):
        with pytest.raises(WriteError, match="open in another program"):
            write(path, b"never", atomic="require")
        write(path, b"second")
    share, how = win32con.FILE_SHARE_READ, win32con.OPEN_EXISTING
    held = win32file.CreateFile(
        str(path), win32con.GENERIC_READ, share, None, how, 0, None
    )
    with pytest.raises(WriteError, match="open in another program"):
        write(path, b"third")
    held.Close()
    assert path.read_bytes() == b"second"
    assert os.listdir(tmp_path) == ["out.cfg"]


@pytest.mark.parametrize(
    ("top", "inner", "alternative"),
    [
        ('reload_signal = "SIGHUP"', "", "restart the tool"),
        ('exec { command = "a"\nreload_signal = "SIGHUP" }', "", "reload_command"),
        ('kill_signal = "SIGUSR1"', "", "use SIGINT, SIGTERM or SIGKILL"),
        ("", 'user = "1000"', "icacls"),
        ("", 'group = "users"', "icacls"),
        ('atomic_dir "d" { path = "d" }', 'atomic_dir = "d"', "notify group"),
        ('consul { address = "unix:///a.sock" }', "", "TCP address"),
        ("syslog { enabled = true }", "", "log file"),
    ],
)
def test_an_impossible_setting_names_the_alternative(
    tmp_path, capfd, top, inner, alternative
):
    config = tmp_path / "config.hcl"
    block = f'template {{\ncontents = "a"\ndestination = "out"\n{inner}\n}}'
    config.write_text(f"{top}\n{block}")
    assert template(["-once", "-dry", f"-config={config}"]) == 15
    assert alternative in capfd.readouterr().err


def snapshot(root, names, **selection):
    for name, content in names.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(content)
    return Directory(str(root), Selection(**selection)).snapshot()


def test_sync_keys_have_slashes_and_values_are_unchanged(tmp_path):
    names = {"a b/é/c": b"1\r\n2\n\x1a3", "secret/prod/key": b"x"}
    found = snapshot(tmp_path, names, excludes=[r".\secret\prod"])
    assert found.values == {"a b/é/c": b"1\r\n2\n\x1a3"}


def test_sync_prunes_only_keys_whose_file_could_exist(tmp_path):
    names = {"app.json": b'{"Log:Level": 1}', ".gitignore": b"/local/x\n"}
    found = snapshot(tmp_path, names, expand=True)
    assert found.values == {"app/Log:Level": b"1"}
    kept = ["a:b", "d/aux.txt", "NUL", "dot./a", "end ", "a\\b", "why?", "local/x"]
    pruned = ["app/Old:Field", "auxiliary", "a.b", "com10"]
    assert sorted(found.unknown_among(kept + pruned)) == sorted(kept)


@pytest.mark.parametrize("seed", range(20))
def test_sync_loses_no_key_of_a_tree_that_was_copied_from_linux(tmp_path, seed):
    choose = random.Random(seed).choice
    directories, names = ("", "d/", "D/", "e/", "f./"), ("a", "A", "b", "b:c", "con")
    stored = {
        key: key.encode()
        for key in {choose(directories) + choose(names) for _ in range(4)}
    }
    copied = {
        key: value for key, value in sorted(stored.items()) if paths.can_store(key)
    }
    found = snapshot(tmp_path, copied)
    is_merged = found.values != copied
    extra = sorted(stored.keys() - found.values.keys())
    if is_merged:
        with pytest.raises(SourceError, match="differ only in case"):
            found.unknown_among(extra)
    else:
        assert sorted(found.unknown_among(extra)) == extra


def test_sync_waits_for_a_file_that_is_being_written(tmp_path):
    (tmp_path / "a").write_bytes(b"1")
    source = Directory(str(tmp_path), Selection())
    source.snapshot()
    with open(tmp_path / "a", "wb", buffering=0) as file:
        file.write(b"half")
        with pytest.raises(BusyError):
            source.snapshot()
    assert source.snapshot().values == {"a": b"half"}


def test_the_state_file_of_a_watch_is_replaced_and_stays_locked(tmp_path):
    path = str(tmp_path / "seen")
    file = SeenFile(path)
    file.save("watch", ["a"])
    file.save("watch", ["a", "b"])
    with pytest.raises(ClientError, match="in use by another process"):
        SeenFile(path)
    file.close()
    assert b'["a","b"]' in Path(path).read_bytes()
