"""Assembles the directory that is installed as /opt/pyconsul."""

from __future__ import annotations

import tempfile
import zipfile
from pathlib import Path

from .common import (
    COMMANDS,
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
from .inputs import PINS
from .runtime import cached_base, check_glibc, compile_bytecode

# The manual's relative links expect these next to its own directory.
_LINKED_FROM_MANUAL = (
    "CHANGES.md",
    "CONTRIBUTING.md",
    "README.md",
    "SECURITY.md",
    "contrib",
)
_SCRIPT = """\
import os

# The launcher has renamed these variables to hide them from CPython.
for name in ("PYTHONEXECUTABLE", "__PYVENV_LAUNCHER__"):
    if (value := os.environ.pop("_PYCONSUL_" + name, None)) is not None:
        os.environ[name] = value

from {module} import {function}

raise SystemExit({function}())
"""


def build(variant: str, tree: Path) -> None:
    """Replace ``tree`` with a build of the working copy."""
    base = cached_base(variant)
    remove([tree])
    runtime = tree / "runtimes/new"
    copy(base / "runtime", runtime)
    _add_project(base / "build-tools", runtime, tree)
    for name, entry_point in COMMANDS.items():
        _add_command(name, entry_point, runtime, tree)
    make_current(runtime)

    copy(base / "licenses", tree / "share/licenses")
    copy(PINS / "conda.txt", tree / "share/licenses/conda-pins.txt")
    copy(PINS / f"{variant}.txt", tree / "share/licenses/wheel-pins.txt")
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


def _add_project(build_tools: Path, runtime: Path, tree: Path) -> None:
    site_packages = runtime / SITE_PACKAGES
    with tempfile.TemporaryDirectory() as scratch:
        hatchling = (runtime / "bin/python3", "-BPS", "-m", "hatchling")
        run(
            *hatchling,
            "build",
            "-t",
            "wheel",
            "-d",
            scratch,
            PYTHONPATH=str(build_tools),
        )
        with zipfile.ZipFile(next(Path(scratch).glob("*.whl"))) as wheel:
            wheel.extractall(site_packages)
    (data,) = site_packages.glob("pyconsul*.data")
    (data / "data/share").rename(tree / "share")
    remove([data])
    compile_bytecode(runtime, *site_packages.glob("pyconsul*"))


def _add_command(name: str, entry_point: str, runtime: Path, tree: Path) -> None:
    module, function = entry_point.split(":")
    script = _SCRIPT.format(module=module, function=function)
    write(runtime / "scripts" / name, script)
    (runtime / "bin" / name).symlink_to("python3")
    launcher = tree / "bin" / name
    launcher.parent.mkdir(exist_ok=True)
    options = ("-O2", "-s", f'-DCOMMAND="{name}"', "-Wl,--wrap=__libc_start_main")
    run("cc", *options, "-o", launcher, FILES / "launcher.c")
    check_glibc(launcher)
