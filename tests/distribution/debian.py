"""Debian packages that the tests only unpack, so that the host does not change."""

import shutil
import subprocess
import tempfile
from pathlib import Path

from standalone.cache import DIRECTORY


def unpacked(package):
    """Return a cached directory with the package's files."""
    target = DIRECTORY / "debian" / package
    if not target.exists():
        target.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
            subprocess.run(["apt-get", "download", package], cwd=scratch, check=True)
            (deb,) = Path(scratch).glob("*.deb")
            subprocess.run(["dpkg", "-x", deb, "files"], cwd=scratch, check=True)
            Path(scratch, "files").rename(target)
    return target


def copy_file(package, pattern, target):
    """Copy the one file that matches. Its directory depends on Debian's release."""
    (source,) = {path.resolve() for path in unpacked(package).rglob(pattern)}
    shutil.copy(source, target)
