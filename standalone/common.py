"""The facts and helpers that the steps of the build share."""

from __future__ import annotations

import hashlib
import os
import runpy
import shutil
import subprocess
import tomllib
from collections.abc import Iterable
from pathlib import Path

HERE = Path(__file__).parent
FILES = HERE / "files"
ROOT = HERE.parent
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
COMMANDS: dict[str, str] = PYPROJECT["project"]["scripts"]
_VERSIONS = runpy.run_path(str(ROOT / "server/pyconsul/__init__.py"))
VERSION: str = _VERSIONS["__version__"]
CONSUL_VERSION: str = _VERSIONS["CONSUL_VERSION"]

PREFIX = "/opt/pyconsul"
PYTHON = "3.14"
"""The single-file programs need libpython, which conda-forge lacks for 3.15."""
STDLIB = f"lib/python{PYTHON}"
SITE_PACKAGES = f"{STDLIB}/site-packages"
GLIBC_MINOR = 28
"""The oldest supported glibc is 2.28, which the wheels of cryptography require."""


class BuildError(Exception):
    """A failure whose message is sufficient without a traceback."""


def run(*words: str | Path, **variables: str) -> str:
    """Run a program in the repository's root directory, and return its output."""
    environ = os.environ | {"LC_ALL": "C.UTF-8"} | variables
    done = subprocess.run(words, cwd=ROOT, env=environ, capture_output=True, text=True)
    if done.returncode:
        raise BuildError(f"{words[0]} failed:\n{done.stdout[-2000:]}{done.stderr}")
    return done.stdout


def remove(paths: Iterable[Path]) -> None:
    """Delete the files and directories that exist."""
    for path in list(paths):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)


def copy(source: Path, target: Path) -> None:
    """Copy a file or directory, and create the target's parents."""
    target.parent.mkdir(parents=True, exist_ok=True)
    run("cp", "-RPT", source, target)


def write(path: Path, text: str, mode: int = 0o644) -> None:
    """Write a text file, and create its parents."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


def regular_files(directory: Path) -> list[Path]:
    """Return the files at any depth in a fixed order, without symbolic links."""
    return sorted(p for p in directory.rglob("*") if p.is_file() and not p.is_symlink())


def sha256(path: Path) -> str:
    """Return a file's checksum."""
    return hashlib.sha256(path.read_bytes()).hexdigest()


def fingerprint(directory: Path) -> str:
    """Return a short hash of the names and contents of the files, except bytecode."""
    files = (path for path in regular_files(directory) if path.suffix != ".pyc")
    lines = (f"{sha256(path)} {path.relative_to(directory)}\n" for path in files)
    return hashlib.sha256("".join(lines).encode()).hexdigest()[:12]
