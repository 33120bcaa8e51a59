import os
import subprocess
import tempfile
from pathlib import Path

import pytest

from .roots import DIST, Root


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
    subprocess.run(["cp", "-RP", DIST / "basic/pyconsul", public], check=True)
    return public / "pyconsul"


@pytest.fixture
def root(public, tree):
    with tempfile.TemporaryDirectory(dir=public) as directory:
        os.chmod(directory, 0o755)
        yield Root(Path(directory), tree)
