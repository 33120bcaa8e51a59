"""A path that cannot be examined is an error, and never counts as missing."""

import ast
import errno
import os
from pathlib import Path

import pytest

from pyconsul_support.system import file_types

ROOT = Path(__file__).parents[3]
NAMES = "exists", "is_file", "is_dir", "is_fifo", "is_char_device", "is_symlink"
# These files call methods of os.DirEntry, which report errors, or of their own classes.
EXEMPT = {
    "client/pyconsul_client/options.py",
    "support/pyconsul_support/platform/paths.py",
    "tools/replicate/pyconsul_replicate/sync/directory.py",
    "tools/template/pyconsul_template/actions/pending_marker.py",
}


@pytest.mark.parametrize("name", NAMES)
def test_the_results_are_those_of_pathlib(tmp_path, name):
    (tmp_path / "file").touch()
    os.mkfifo(tmp_path / "pipe")
    for link, target in {"link": "file", "broken": "absent", "loop": "loop"}.items():
        (tmp_path / link).symlink_to(target)
    others = ".", "absent", "file/below", "a\0b", os.devnull
    for path in (*tmp_path.iterdir(), *(tmp_path / one for one in others)):
        assert getattr(file_types, name)(path) == getattr(path, name)(), path


@pytest.mark.parametrize("name", NAMES)
def test_another_error_is_raised(tmp_path, name):
    with pytest.raises(OSError, match=os.strerror(errno.ENAMETOOLONG)):
        getattr(file_types, name)(tmp_path / ("x" * 300))


def test_the_source_does_not_use_the_methods_of_pathlib():
    found = [
        f"{path}:{node.lineno}"
        for top in ("client", "server", "support", "tools")
        for path in (ROOT / top).glob("*/**/*.py")
        if path.relative_to(ROOT).as_posix() not in EXEMPT
        and any(f".{name}(" in path.read_text() for name in NAMES)
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call)
        and getattr(node.func, "attr", "") in NAMES
        and not (node.args or node.keywords)
    ]
    assert not found
