"""Paths through ``/proc/PID`` lead to that process's files, never to the tool's own."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from system_features import can_change_owners

from pyconsul_support.platform.links import magic, trusted
from pyconsul_support.platform.paths import real_path
from pyconsul_template.actions import pending_marker
from pyconsul_template.ctmpl.writes import parse_write
from pyconsul_template.data.lookups import is_in_sandbox
from pyconsul_template.errors import OutputError
from pyconsul_template.output import directory_swap, files
from pyconsul_template.output.directory_swap import FileContent
from pyconsul_template.settings.plans import Target

pytestmark = pytest.mark.skipif(
    not (can_change_owners() and shutil.which("unshare") and shutil.which("setpriv")),
    reason="only root on Linux can create the containers",
)

USER = 1234
AS_USER = f"setpriv --reuid={USER} --regid={USER} --clear-groups"
MOUNT = "mount --no-canonicalize"
OWN_ETC = f"{MOUNT} -t tmpfs -o mode=755 none etc && printf old >etc/f"


def write(path, content=b"new", **options):
    files.commit(files.stage(Target(path=path, **options), content))


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a process, and returns its ``/proc/PID``.

    The host's ``etc`` must be unchanged after the test.
    """
    tmp_path.chmod(0o755)
    (etc := tmp_path / "etc").mkdir()
    (etc / "f").write_bytes(b"own")
    processes = []

    def start(script=OWN_ETC, *, inside="unshare --mount", then=""):
        if subprocess.run([*inside.split(), "true"], capture_output=True).returncode:
            pytest.skip("this system does not permit such a namespace")
        line = f"{script} && exec {then} sh -c 'echo ready; read _'"
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        words = [*inside.split(), "sh", "-c", line]
        processes.append(process := subprocess.Popen(words, cwd=tmp_path, **pipes))
        assert process.stdout.readline()
        return Path(f"/proc/{process.pid}")

    yield start
    for process in processes:
        process.communicate()
    assert [(path.name, path.read_bytes()) for path in etc.iterdir()] == [("f", b"own")]


@pytest.fixture(params=["root", "another user"])
def _any_user(request, monkeypatch):
    monkeypatch.setattr(trusted, "is_root", lambda: request.param == "root")


@pytest.mark.usefixtures("_any_user")
@pytest.mark.parametrize(
    "way", ["root{}/etc", "root/..{}/etc", "cwd", "cwd/../etc", "fd/5", "link"]
)
def test_every_output_reaches_the_container(start, tmp_path, way):
    process = start(f"{OWN_ETC} && exec 5<etc && cd etc")
    inside = Path(f"{process}/root{tmp_path}/etc")
    (tmp_path / "link").symlink_to(inside)
    etc = tmp_path / "link" if way == "link" else process / way.format(tmp_path)
    assert real_path(str(etc)) == str(inside)
    assert files.read_current(Target(path=etc / "f")) == b"old"
    write(etc / "f", keep_backup=True, root=etc)
    write(etc / "new/f", atomic="never")
    files.fix_attributes(Target(path=etc / "f", mode=0o640))
    for _ in range(2):
        texts = {"f": FileContent(b"new", Target(path=etc / "live/f"))}
        live = directory_swap.live_files(etc / "live")
        directory_swap.switch(directory_swap.prepare(etc / "live", texts, live))
    directory_swap.remove_old_versions(etc / "live", 0)
    marker = pending_marker._Marker(etc, "f", etc / "f")
    marker.state_file = None
    pending_marker._store(marker, 0, has_failed=True)

    found = [(inside / name).read_bytes() for name in ("f", "f.bak", "new/f", "live/f")]
    assert found == [b"new", b"old", b"new", b"new"]
    assert (inside / "f").stat().st_mode & 0o777 == 0o640
    assert len([*inside.glob(".live.*")]) == 1
    assert marker.exists()
    assert parse_write([str(etc / "g"), "", "", "", ""], etc).path == inside / "g"
    assert not is_in_sandbox(etc / "f", tmp_path / "etc")
    assert not is_in_sandbox(etc / "../f", etc)


def test_a_container_can_run_as_another_user(start, tmp_path):
    process = start(f"{OWN_ETC} && cd etc", then=AS_USER)
    write(path := Path(f"{process}/root{tmp_path}/etc/f"))
    assert path.read_bytes() == b"new"
    # Any user can choose a working directory.
    with pytest.raises(OutputError, match=f"use the path below {process}/root"):
        write(process / "cwd/f", b"redirected")
    assert path.read_bytes() == b"new"


@pytest.mark.usefixtures("_any_user")
def test_an_absolute_link_does_not_lead_back_to_the_host(start, tmp_path):
    (tmp_path / "shared").mkdir()
    (tmp_path / "volume").symlink_to(tmp_path / "shared")
    (tmp_path / "conf").symlink_to(tmp_path / "etc")
    (tmp_path / "file").symlink_to(tmp_path / "etc/f")
    inside = Path(f"{start()}/root{tmp_path}")
    for name in "conf/f", "file":
        with pytest.raises(OutputError, match=f"use {inside}/etc"):
            write(inside / name)
        assert real_path(f"{inside}/{name}") == f"{inside}/etc/f"
    write(inside / "volume/f")
    assert (tmp_path / "shared/f").read_bytes() == b"new"


def test_a_users_own_namespace_cannot_redirect_root(start, tmp_path):
    (app := tmp_path / "app").mkdir()
    os.chown(app, USER, USER)
    script = (
        f"mkdir app/conf && touch app/file && {MOUNT} --bind etc app/conf && "
        f"{MOUNT} --bind etc/f app/file"
    )
    unshare = f"{AS_USER} unshare --user --map-root-user --mount"
    process = start(script, inside=unshare, then="env --chdir=app")
    for inside in Path(f"{process}/root{app}"), process / "cwd":
        for name in "conf/f", "conf/new/f", "file", "../etc/f":
            with pytest.raises(OutputError, match="does not own its target"):
                write(inside / name, atomic="never", keep_backup=True)
            assert files.read_current(Target(path=inside / name)) is None
        write(inside / "new/deeper/f")
    assert (app / "new/deeper/f").read_bytes() == b"new"


def test_a_users_link_into_a_container_is_checked(start, tmp_path):
    inside = Path(f"{start()}/root{tmp_path}/etc")
    (tmp_path / "conf").symlink_to(inside)
    os.lchown(tmp_path / "conf", USER, USER)
    with pytest.raises(OutputError, match="chown -h root"):
        write(tmp_path / "conf/f")
    assert (inside / "f").read_bytes() == b"old"


@pytest.mark.usefixtures("_any_user")
def test_the_links_of_a_process_on_the_host_are_ordinary(tmp_path):
    write(Path(f"/proc/self/root{tmp_path}/f"), b"old", root=tmp_path)
    with open(tmp_path / "f") as file:
        write(path := Path(f"/dev/fd/{file.fileno()}"))
        with pytest.raises(OutputError, match="deleted or unreachable"):
            write(path)
    assert [(p.name, p.read_bytes()) for p in tmp_path.iterdir()] == [("f", b"new")]


def test_other_paths_resolve_as_with_realpath(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "1/fd").mkdir(parents=True)
    links = {"1/root": "/", "1/fd/3": "../..", "loop": "loop", "lost": "1/x/y"}
    for name, text in links.items():
        (tmp_path / name).symlink_to(text)
    for name in (*links, "", "/", "/..", f"1/root{tmp_path}"):
        for rest in "", "/", "/../a", "/./1//fd/3":
            assert magic.resolve(name + rest) == os.path.realpath(name + rest)
