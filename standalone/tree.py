"""Assembles the directory that is installed as /opt/pyconsul."""

from __future__ import annotations

import functools
import io
import tempfile
import zipfile
from pathlib import Path

from . import bytecode, inputs, launchers, licenses
from .architectures import Architecture
from .common import (
    FILES,
    ROOT,
    SITE_PACKAGES,
    VERSION,
    copy,
    fingerprint,
    remove,
    run,
    write,
)
from .progress import report
from .runtime import cached_base

# The manual's relative links expect these next to its own directory.
_LINKED_FROM_MANUAL = (
    "CHANGES.md",
    "CONTRIBUTING.md",
    "README.md",
    "SECURITY.md",
    "UPGRADING-OLDER.md",
    "UPGRADING.md",
    "contrib",
    "tests/README.md",
    "tests/bench/README.md",
    "tests/operations/README.md",
)


def build(variant: str, tree: Path, arch: Architecture) -> None:
    """Replace ``tree`` with a build of the working copy."""
    report(f"Building {tree}")
    base, notices = cached_base(variant, arch), licenses.collected(variant, arch)
    remove([tree])
    runtime = tree / "runtimes/new"
    copy(base, runtime)
    _add_project(runtime, tree)
    bytecode.add(runtime)
    launchers.add(arch, runtime, tree)
    make_current(runtime)

    copy(notices, tree / "share/licenses")
    for name in _LINKED_FROM_MANUAL:
        copy(ROOT / name, tree / "share/doc" / name)
    (tree / "share/doc/docs").symlink_to("pyconsul")
    _add_units(tree)
    copy(ROOT / "LICENSE", tree / "LICENSE")
    copy(FILES / "README.txt", tree / "README.txt")
    for name in ("create-users", "install-units", "prune-runtimes"):
        write(tree / "libexec" / name, (FILES / f"{name}.sh").read_text(), 0o755)
    run("chmod", "-R", "u+w,go-w,a+rX", tree)


def make_current(runtime: Path) -> None:
    """Name a runtime after its contents, so that no other build overwrites it."""
    name = f"{VERSION}-{fingerprint(runtime)}"
    runtime.rename(runtime.with_name(name))
    link = runtime.with_name("current")
    link.unlink(missing_ok=True)
    link.symlink_to(name)


def _add_units(tree: Path) -> None:
    units = ROOT / "contrib/systemd"
    copy(units, tree / "share/units")
    # Existing upgrade scripts copy share/systemd/*.service. They must neither lose the
    # agent's sandbox nor overwrite a host's own envconsul@.service.
    for unit in units.glob("*[!@].service"):
        text = unit.read_text()
        if unit.stem == "pyconsul":
            text += "\n" + (units / "sandbox.conf").read_text()
        write(tree / "share/systemd" / unit.name, text)


@functools.cache
def _project_wheel() -> bytes:
    hatchling = (inputs.native_python(), "-PS", "-m", "hatchling", "build")
    tools = str(inputs.build_tools())
    with tempfile.TemporaryDirectory() as scratch:
        run(*hatchling, "-t", "wheel", "-d", scratch, PYTHONPATH=tools)
        return next(Path(scratch).glob("*.whl")).read_bytes()


def _add_project(runtime: Path, tree: Path) -> None:
    site_packages = runtime / SITE_PACKAGES
    with zipfile.ZipFile(io.BytesIO(_project_wheel())) as wheel:
        wheel.extractall(site_packages)
    (data,) = site_packages.glob("pyconsul*.data")
    (data / "data/share").rename(tree / "share")
    remove([data])
