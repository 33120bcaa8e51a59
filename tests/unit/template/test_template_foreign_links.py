"""Another user's symbolic link cannot redirect what root reads and writes."""

from __future__ import annotations

import itertools
import os
import shutil
import stat
import struct
import subprocess
import sys
from contextlib import suppress

import pytest
from system_features import can_change_owners

from pyconsul_support.platform.links import trusted
from pyconsul_template.actions import pending_marker
from pyconsul_template.actions.haproxy import journal
from pyconsul_template.data import vault_provider
from pyconsul_template.errors import OutputError
from pyconsul_template.output import directory_swap, files
from pyconsul_template.output.directory_swap import FileContent
from pyconsul_template.output.transaction import FileTransaction
from pyconsul_template.settings.plans import Target

pytestmark = pytest.mark.skipif(
    not can_change_owners(), reason="only root may give files away"
)

USER, SECRET = 1234, b"root's secret"


def link(path, target, owner=USER):
    path.symlink_to(target)
    os.lchown(path, owner, owner)


def own(path, content=None):
    """Create a directory, or a file with ``content``, that belongs to the user."""
    path.mkdir() if content is None else path.write_bytes(content)
    os.chown(path, USER, USER)
    return path


def write(path, content=b"new", **options):
    files.commit(files.stage(Target(path=path, **options), content))


def state_of(directory):
    """Return everything that a redirected operation could change."""
    return {
        path: (
            path.is_file() and path.read_bytes(),
            *(lambda s: (s.st_mode, s.st_uid, s.st_ino, s.st_nlink))(path.lstat()),
            os.listxattr(path) if hasattr(os, "listxattr") else (),
        )
        for path in (directory, *directory.rglob("*"))
    }


@pytest.fixture
def system(tmp_path):
    """A directory of root, which must be unchanged after the test."""
    (path := tmp_path / "system").mkdir()
    (path / "f").write_bytes(SECRET)
    (path / "f").chmod(0o4600)
    before = state_of(path)
    yield path
    assert state_of(path) == before


@pytest.fixture
def app(tmp_path):
    return own(tmp_path / "app")


@pytest.mark.parametrize(
    "options",
    [{}, {"atomic": "never"}, {"keep_backup": True}, {"replaces_links": True}],
)
def test_a_link_to_a_file_of_root_is_replaced(app, system, options, caplog):
    link(path := app / "f", system / "f")
    assert files.read_current(Target(path=path)) is None
    write(path, user_id=USER, **options)
    assert (path.is_symlink(), path.read_bytes()) == (False, b"new")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert os.listdir(app) == ["f"]
    is_logged = "whose owner does not own its target" in caplog.text
    assert is_logged == ("replaces_links" not in options)


@pytest.mark.parametrize("name", ["new", "missing/new", "f/new", ".", "/dev/null"])
def test_a_link_to_anything_else_of_root_is_replaced(app, system, name):
    link(path := app / "f", system / name)
    assert files.read_current(Target(path=path)) is None
    write(path)
    assert (path.is_symlink(), path.read_bytes()) == (False, b"new")


@pytest.mark.parametrize("owners", [(0, USER), (USER, 0), (USER, USER), (USER, 4321)])
def test_every_link_of_a_chain_is_checked(app, system, owners):
    link(app / "f", "second", owners[0])
    link(app / "second", system / "f", owners[1])
    write(app / "f")
    assert (app / "f").read_bytes() == b"new"


@pytest.mark.parametrize("name", [".", "missing", "missing/deeper"])
def test_a_link_among_the_directories_is_an_error(app, system, name):
    link(app / "conf", system / name)
    with pytest.raises(OutputError, match=r"chown -h root|No such file"):
        write(app / "conf" / "f")


@pytest.mark.parametrize("options", [{}, {"mode": 0o640}, {"replaces_links": True}])
def test_the_file_that_replaces_a_link_keeps_its_readers(app, tmp_path, options):
    (old := tmp_path / "db").write_bytes(b"old")
    os.chown(old, 0, USER)
    old.chmod(0o2640)
    link(path := app / "db", old)
    write(path, **options)
    new = path.lstat()
    assert (new.st_uid, new.st_gid, new.st_mode) == (0, USER, stat.S_IFREG | 0o640)
    assert old.read_bytes() == b"old"


@pytest.mark.parametrize(
    ("is_member", "mode", "is_followed"),
    [
        (True, 0o2775, True),
        (False, 0o777, True),
        (False, 0o775, False),
        (True, 0o755, False),
        (True, 0o757, False),
        (True, 0o1777, False),
    ],
)
def test_a_deployer_can_link_to_a_colleagues_release(
    tmp_path, is_member, mode, is_followed
):
    deployer = pytest.importorskip("pwd").getpwuid(1)
    (releases := tmp_path / "releases").mkdir()
    os.chown(releases, 0, deployer.pw_gid if is_member else USER)
    releases.chmod(mode)
    release = own(releases / "1")
    link(tmp_path / "current", "releases/1", deployer.pw_uid)
    with suppress(OutputError):
        write(tmp_path / "current/f")
    assert (release / "f").exists() == is_followed


@pytest.mark.parametrize(
    ("acl", "is_followed"),
    [
        ("user:ME:rwx", True),
        ("group:MY:rwx", True),
        ("user:ME:rwx mask::r-x", False),
        ("group:MY:rwx mask::r-x", False),
        ("user:ME:rw-", False),
        ("user:4321:rwx", False),
        ("user:ME:r-x group:MY:rwx other::rwx", False),
        ("group:MY:r-x other::rwx", False),
        ("user:4321:r-x other::rwx", True),
        # The group's bits of the mode are now the mask.
        ("owning user:4321:rwx", False),
        ("owning group::rwx group:MY:r-x", True),
    ],
)
def test_a_posix_acl_decides_as_in_the_kernel(tmp_path, acl, is_followed):
    deployer = pytest.importorskip("pwd").getpwuid(1)
    (releases := tmp_path / "releases").mkdir()
    os.chown(releases, 0, deployer.pw_gid if "owning" in acl else USER)
    acl = acl.replace("ME", "1").replace("MY", str(deployer.pw_gid))
    set_acl(releases, acl.removeprefix("owning "))
    account = {"user": 1, "group": deployer.pw_gid, "extra_groups": []}
    attempt = subprocess.run(["touch", "x"], cwd=releases, **account)
    assert (attempt.returncode == 0) == is_followed
    release = own(releases / "1")
    link(tmp_path / "current", "releases/1", deployer.pw_uid)
    with suppress(OutputError):
        write(tmp_path / "current/f")
    assert (release / "f").exists() == is_followed


def set_acl(path, text):
    """Do what ``setfacl -m`` does to a directory with the mode 0755."""
    tags = {"user": 1, "group": 4, "mask": 16, "other": 32}
    entries = {(1, -1): 7, (4, -1): 5, (16, -1): 7, (32, -1): 5}
    for kind, who, letters in (entry.split(":") for entry in text.split()):
        bits = sum(4 >> at for at, letter in enumerate(letters) if letter != "-")
        entries[tags[kind] << bool(who), int(who or -1)] = bits
    rows = (struct.pack("<HHi", t, b, who) for (t, who), b in sorted(entries.items()))
    try:
        os.setxattr(path, "system.posix_acl_access", b"\2\0\0\0" + b"".join(rows))
    except AttributeError, OSError:
        pytest.skip("this file system lacks POSIX ACLs")


def test_a_loop_is_an_error(app):
    link(app / "f", "f")
    with pytest.raises(OutputError, match="Too many levels"):
        write(app / "f")


def test_no_certificate_is_reused_through_a_link(app, system):
    link(app / "f", system / "f")
    assert vault_provider._read(app / "f") == ""
    assert vault_provider._read(system / "f") == SECRET.decode()


@pytest.mark.parametrize("has_path_descriptors", [True, False])
def test_ordinary_links_are_followed(app, tmp_path, monkeypatch, has_path_descriptors):
    if not has_path_descriptors:  # As on macOS.
        flags = os.O_DIRECTORY | os.O_NOFOLLOW
        monkeypatch.setattr(trusted, "ONLY_PATH", 0)
        monkeypatch.setattr(trusted, "_DIRECTORY", flags)
    for name in "run", "var", "volume", "volume/..2027", "etc":
        (tmp_path / name).mkdir()
    link(tmp_path / "var/run", "../run", 0)
    link(tmp_path / "volume/..data", "..2027", 0)
    link(tmp_path / "volume/f", "..data/f", 0)
    link(app / "roots", tmp_path / "etc/new/roots", 0)
    link(app / "own", own(tmp_path / "etc/own", b"old"))
    link(app / "current", f"{own(own(app / 'releases') / '1')}/")
    link(app / "current/f", "../../shared/f")
    link(app / "later", "shared/later")
    own(app / "shared")
    expected = {
        "var/run/a/f": "run/a/f",
        "volume/f": "volume/..2027/f",
        "app/roots": "etc/new/roots",
        "app/own": "etc/own",
        "app/current/f": "app/shared/f",
        "app/current/../g": "app/releases/g",
        "app/later/f": "app/shared/later/f",
    }
    descriptors = len(os.listdir("/dev/fd"))
    for (name, real), content in itertools.product(expected.items(), (b"1", b"2")):
        write(tmp_path / name, content)
        assert not (tmp_path / real).is_symlink()
        assert (tmp_path / real).read_bytes() == content
        assert files.read_current(Target(path=tmp_path / name)) == content
    assert len(os.listdir("/dev/fd")) == descriptors


def test_a_tool_that_is_not_root_follows_every_link(app, tmp_path, monkeypatch):
    monkeypatch.setattr(trusted, "is_root", lambda: False)
    link(app / "f", tmp_path / "f")
    write(app / "f", b"old")
    write(app / "f", keep_backup=True)
    assert [(tmp_path / n).read_bytes() for n in ("f", "f.bak")] == [b"new", b"old"]


def swap(path):
    texts = {"f": FileContent(b"new", Target(path=path / "f", user_id=USER))}
    made = directory_swap.prepare(path, texts, directory_swap.live_files(path))
    directory_swap.switch(made)
    return made


def test_a_rollback_does_not_make_the_link_roots(app, system):
    link(app / "live", system)
    made = swap(app / "live")
    assert stat.S_IMODE((app / "live/f").stat().st_mode) == 0o644
    directory_swap.undo(made)
    assert not (app / "live").is_symlink()


def test_a_rollback_returns_to_the_users_own_directory(app):
    link(app / "live", own(app / "seed"))
    directory_swap.undo(swap(app / "live"))
    assert os.readlink(app / "live") == "seed"


def roll_back(path):
    target = Target(path=path, user_id=USER)
    old = files.read_current(target)
    write(path, user_id=USER)
    files.restore(target, old)


def undo_append(path):
    with FileTransaction() as transaction:
        transaction._append(Target(path=path, user_id=USER), b"more")
        transaction._apply(transaction._steps)


def swap_twice(path):
    swap(path.with_name("live"))
    directory_swap.undo(swap(path.with_name("live")))
    directory_swap.remove_old_versions(path.with_name("live"), 0)


def mark(path):
    marker = pending_marker._Marker(path.parent, path.name, path)
    marker.state_file = None
    pending_marker._store(marker, 0, has_failed=True)


OPERATIONS = {
    "write": lambda path: write(path, user_id=USER, keep_backup=True),
    "in place": lambda path: write(
        path, user_id=USER, keep_backup=True, atomic="never"
    ),
    "new directory": lambda path: write(path.parent / "new" / "f"),
    "attributes": lambda p: files.fix_attributes(
        Target(path=p, mode=0o666, user_id=USER)
    ),
    "remove": lambda path: files.remove(Target(path=path)),
    "remove with backup": lambda p: files.remove(Target(path=p, keep_backup=True)),
    "roll back": roll_back,
    "append": undo_append,
    "swap": swap_twice,
    "marker": mark,
    "journal": lambda path: os.close(journal._open(f"{path}.j", os.O_CREAT)),
}


def replace_directory(conf, system):
    conf.rename(conf.with_name("moved"))
    link(conf, system)


def replace_entries(conf, system):
    """Also replace the temporary files, whose names the user can list."""
    for path in [*conf.iterdir()]:
        target = system if path.is_dir() else system / "f"
        path.rename(conf.with_name(f"moved{path.name}"))
        link(path, target)


@pytest.mark.parametrize("plant", [replace_directory, replace_entries])
@pytest.mark.parametrize("name", OPERATIONS)
def test_a_link_that_appears_before_any_system_call(
    tmp_path, system, name, plant, monkeypatch
):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    before, left = state_of(system), 0

    def count(_frame, event, function):
        nonlocal left
        is_call = event == "c_call" and function.__module__ in ("posix", "io", "_io")
        if is_call and function is not os.fspath and function is not os.close:
            left -= 1
            if left == 0:
                plant(conf, system)

    for step in itertools.count(1):
        conf, left = own(own(tmp_path / "app") / "conf"), step
        own(conf / "f", b"old")
        sys.setprofile(count)
        try:
            with suppress(OutputError, OSError):
                OPERATIONS[name](conf / "f")
        finally:
            sys.setprofile(None)
        assert state_of(system) == before, step
        for path in (tmp_path / "app").rglob("*"):
            if stat.S_ISREG(mode := path.lstat().st_mode):
                assert SECRET not in path.read_bytes(), step
                assert not mode & stat.S_ISUID, step
        shutil.rmtree(tmp_path / "app")
        if left > 0:
            break
    assert step > 1
