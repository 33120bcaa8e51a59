"""Files and permissions, as Windows has them."""

import os
import threading

import pytest
import win32security

from pyconsul.net.gossip.files import SnapshotFile
from pyconsul_support.platform import files, permissions
from pyconsul_support.system.atomic_files import replace_file
from pyconsul_support.system.encrypted_files import exposure_warning, read_trusted
from pyconsul_support.system.memory_certs import secret_file

EVERY_BYTE = bytes(range(256)) + b"\r\n\n"
EVERYONE = "S-1-1-0"


def allowed(path):
    """Return the accounts in a file's DACL."""
    information = win32security.DACL_SECURITY_INFORMATION
    descriptor = win32security.GetFileSecurity(str(path), information)
    dacl = descriptor.GetSecurityDescriptorDacl()
    entries = map(dacl.GetAce, range(dacl.GetAceCount()))
    return {win32security.ConvertSidToStringSid(entry[-1]) for entry in entries}


def grant_everyone(path, rights):
    text = f"D:P(A;;FA;;;SY)(A;;FA;;;BA)(A;;{rights};;;WD)"
    descriptor = win32security.ConvertStringSecurityDescriptorToSecurityDescriptor(
        text, 1
    )
    information = win32security.DACL_SECURITY_INFORMATION
    win32security.SetFileSecurity(str(path), information, descriptor)


def test_no_byte_is_translated(tmp_path):
    path = tmp_path / "a file with spaces"
    descriptor = files.open_descriptor(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
    os.write(descriptor, EVERY_BYTE)
    assert files.pread(descriptor, 1000, 0) == EVERY_BYTE
    assert files.pwrite(descriptor, b"\n", 1) == 1
    assert os.lseek(descriptor, 0, os.SEEK_CUR) == len(EVERY_BYTE)
    os.close(descriptor)
    assert path.read_bytes() == b"\0\n" + EVERY_BYTE[2:]


def test_the_open_flags_mean_what_they_mean_on_linux(tmp_path):
    path = tmp_path / "file"
    with pytest.raises(FileNotFoundError):
        files.open_descriptor(path, os.O_RDONLY)
    for flags, expected in (
        (os.O_CREAT, b"x"),
        (os.O_CREAT | os.O_APPEND, b"xx"),
        (0, b"xx"),
        (os.O_TRUNC, b"x"),
        (os.O_APPEND, b"xx"),
        (os.O_CREAT | os.O_TRUNC, b"x"),
    ):
        descriptor = files.open_descriptor(path, os.O_WRONLY | flags)
        assert not os.get_inheritable(descriptor)
        os.write(descriptor, b"x")
        os.close(descriptor)
        assert path.read_bytes() == expected
    with pytest.raises(FileExistsError):
        files.open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)


def test_a_replacement_waits_for_a_reader(tmp_path):
    path = tmp_path / "file"
    path.write_bytes(b"old")
    with path.open("rb") as reader:
        threading.Timer(0.2, reader.close).start()
        replace_file(path, EVERY_BYTE, lasting=True)
        assert reader.closed
    assert path.read_bytes() == EVERY_BYTE


def test_a_file_that_stays_open_is_unchanged(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "HELD_OPEN_TIMEOUT_S", 0.05)
    path = tmp_path / "file"
    path.write_bytes(b"old")
    with path.open("rb"), pytest.raises(PermissionError, match="another program"):
        replace_file(path, b"new")
    assert path.read_bytes() == b"old"
    assert os.listdir(tmp_path) == ["file"]


def test_the_serf_snapshot_is_compacted_while_it_is_in_use(tmp_path):
    snapshot = SnapshotFile(tmp_path / "serf" / "local.snapshot")
    snapshot.append(b"one\n")
    snapshot.replace(b"two\n")
    snapshot.append(b"three\n")
    snapshot.close()
    assert (tmp_path / "serf" / "local.snapshot").read_bytes() == b"two\nthree\n"


def test_a_lock_excludes_others_but_lets_them_read(tmp_path):
    flags = os.O_RDWR | os.O_CREAT
    first, second = (files.open_descriptor(tmp_path / "lock", flags) for _ in "12")
    files.lock(first)
    files.pwrite(first, b"123\n", 0)
    with pytest.raises(BlockingIOError):
        files.lock(second)
    assert files.pread(second, 20, 0) == b"123\n"
    os.close(first)
    files.lock(second)
    os.close(second)


def test_a_secret_is_private_in_a_public_directory(tmp_path):
    grant_everyone(tmp_path, "FA")
    replace_file(tmp_path / "token", b"secret", 0o600)
    permissions.make_directories(tmp_path / "data" / "dir", 0o700)
    for path in (tmp_path / "token", tmp_path / "data" / "dir"):
        assert EVERYONE not in allowed(path)
        assert permissions.has_mode(path, path.stat(), 0o600)
    assert exposure_warning(str(tmp_path / "token")) == ""
    assert read_trusted(str(tmp_path / "token"), 100) == b"secret"


def test_a_public_secret_gets_a_warning_with_a_windows_command(tmp_path):
    path = tmp_path / "token"
    path.write_bytes(b"secret")
    grant_everyone(path, "FR")
    assert f'run: icacls "{path}" /inheritance:r' in exposure_warning(str(path))
    assert not permissions.has_mode(path, path.stat(), 0o600)
    permissions.set_mode(path, 0o600)
    assert EVERYONE not in allowed(path)


def test_a_state_file_that_others_can_write_is_rejected(tmp_path):
    path = tmp_path / "state"
    path.write_bytes(b"{}")
    grant_everyone(path, "FA")
    with pytest.raises(ValueError, match="writable by other users"):
        read_trusted(str(path), 100)


def test_a_temporary_key_file_is_private_and_removed():
    with secret_file(EVERY_BYTE) as path:
        assert EVERYONE not in allowed(path)
        with open(path, "rb") as file:
            assert file.read() == EVERY_BYTE
    assert not os.path.exists(path)


def test_an_owner_gets_an_error_that_names_the_alternative(tmp_path):
    with pytest.raises(ValueError, match="icacls"):
        permissions.user_id("app")
    with pytest.raises(OSError, match="icacls"):
        permissions.set_owner(tmp_path, 1, -1)
