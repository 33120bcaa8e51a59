"""The paths of the tools' state, at which users already have files."""

import os
import pwd
from pathlib import Path
from types import SimpleNamespace

import pytest

from pyconsul_client.options import resolve
from pyconsul_replicate.status_key import LastPass
from pyconsul_replicate.sync.undo import default_path
from pyconsul_support.platform import mounts
from pyconsul_template.actions.pending_marker import _Marker
from pyconsul_watch.alerts.cli import _state_file

NAMES = "STATE_DIRECTORY", "XDG_STATE_HOME", "HOME"
IN_HOME = "/h/.local/state/pyconsul"
OF_ACCOUNT = "/account/.local/state/pyconsul"


@pytest.mark.parametrize(
    ("values", "of_service", "of_user"),
    [
        (("/s:/other", "/x", "/h"), "/s", "/x/pyconsul"),
        (("/s", "/x", None), "/s", "/x/pyconsul"),
        (("/s", None, "/h"), "/s", IN_HOME),
        (("/s", None, None), "/s", OF_ACCOUNT),
        ((None, "/x", "/h"), "/x/pyconsul", "/x/pyconsul"),
        ((None, "/x", None), "/x/pyconsul", "/x/pyconsul"),
        ((None, None, "/h"), IN_HOME, IN_HOME),
        ((None, None, None), OF_ACCOUNT, OF_ACCOUNT),
        (("", "", "/h"), IN_HOME, IN_HOME),
        ((None, "relative", "/h"), None, "relative/pyconsul"),
    ],
)
def test_each_file_keeps_its_path(monkeypatch, values, of_service, of_user):
    given = zip(NAMES, values, strict=True)
    monkeypatch.setattr(os, "environ", {n: v for n, v in given if v is not None})
    monkeypatch.setattr(pwd, "getpwuid", lambda _: SimpleNamespace(pw_dir="/account"))
    options = resolve({}, address="127.0.0.1:8500")
    flags, receiver = SimpleNamespace(text=lambda _: ""), SimpleNamespace(id="mail")
    marker = _Marker(Path("/etc"), "out", Path("/etc/out"))
    for path, directory, name in (
        (
            marker.state_file,
            of_service,
            "pending-commands/c33904a328aeeaddfde737de4b985a28",
        ),
        (
            LastPass("app")._path,
            of_service,
            "replicate-passes/52693bc9a477481e8c3d57e0b1eeacb3",
        ),
        (
            default_path(options, "app"),
            of_user,
            "kv-sync/279759ab2939c18c4bfd1bc76c86ce7d.json",
        ),
        (
            _state_file(flags, options, receiver),
            of_user,
            "alerts/e52f2dcd684dbc87-mail.json",
        ),
    ):
        assert path == (directory and Path(directory, name))


@pytest.mark.parametrize("is_temporary", [False, True])
@pytest.mark.parametrize("name", NAMES)
def test_a_temporary_directory_lasts_only_if_it_is_assigned(
    monkeypatch, tmp_path, name, is_temporary
):
    monkeypatch.setattr(os, "environ", {name: str(tmp_path)})
    monkeypatch.setattr(mounts, "is_temporary", lambda _: is_temporary)
    (last := LastPass("app")).save(7, 100.0)
    assert LastPass("app").load(7) == 100.0
    assert last.is_stored == (name == "STATE_DIRECTORY" or not is_temporary)
