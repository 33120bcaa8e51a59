"""Every test run loads this file, so only the fixtures import the build's code."""

import os
import subprocess
import tempfile
from pathlib import Path

import pytest


@pytest.fixture(scope="package")
def public():
    """A directory that, unlike ``tmp_path``, an unprivileged user can read."""
    umask = os.umask(0o022)
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        yield Path(directory)
    os.umask(umask)


@pytest.fixture(scope="package")
def tree(public):
    from .roots import DIST

    subprocess.run(["cp", "-RP", DIST / "basic/pyconsul", public], check=True)
    return public / "pyconsul"


@pytest.fixture
def root(public, tree, request):
    from .roots import MuslRoot, Root

    create = {"glibc": Root, "musl": MuslRoot}[getattr(request, "param", "glibc")]
    with tempfile.TemporaryDirectory(dir=public) as directory:
        os.chmod(directory, 0o755)
        yield create(Path(directory), tree)
