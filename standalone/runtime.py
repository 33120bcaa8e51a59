"""Builds the part that depends only on the pins: Python and the dependencies."""

from __future__ import annotations

import re
import tempfile
from pathlib import Path

from . import inputs, licenses
from .common import (
    GLIBC_MINOR,
    HERE,
    PYTHON,
    ROOT,
    SITE_PACKAGES,
    STDLIB,
    BuildError,
    copy,
    fingerprint,
    remove,
    run,
)

_CACHE = ROOT / "build/standalone"
_UNUSED_MODULES = """
    **/__pycache__ *.orig _sysconfigdata_*conda* config-* curses dbm ensurepip idlelib
    lib2to3 pydoc_data site-packages sqlite3 test tkinter turtle* venv
"""
_UNUSED_EXTENSIONS = """
    *test* _crypt _curses* _sqlite3 _tkinter _uuid _xx* nis ossaudiodev readline xx*
"""
_UNUSED_IN_WHEELS = "bin **/*.c **/*.pxd **/*.pxi **/*.pyi **/*.pyx"
_HOST_ZONES = "/usr/share/zoneinfo:/usr/lib/zoneinfo:/usr/share/lib/zoneinfo"


def cached_base(variant: str) -> Path:
    """Return a directory with ``runtime``, ``licenses`` and ``build-tools``."""
    base = _CACHE / f"{variant}-{fingerprint(HERE)}"
    if not base.exists():
        _CACHE.mkdir(parents=True, exist_ok=True)
        remove(_CACHE.glob(f"{variant}-*"))
        with tempfile.TemporaryDirectory(dir=_CACHE) as scratch:
            _build_base(variant, Path(scratch, "conda"), Path(scratch, "base"))
            Path(scratch, "base").rename(base)
    return base


def compile_bytecode(runtime: Path, *directories: Path) -> None:
    """Write bytecode that stays valid when copying changes the files' timestamps."""
    options = ("-q", "--invalidation-mode=unchecked-hash", "-s", runtime)
    run(runtime / "bin/python3", "-IB", "-m", "compileall", *options, *directories)


def check_glibc(binary: Path) -> None:
    """Reject a program or library that the oldest supported glibc cannot load."""
    versions = re.findall(r"Name: GLIBC_2\.(\d+)", run("readelf", "-V", binary))
    if (minor := max(map(int, versions), default=0)) > GLIBC_MINOR:
        raise BuildError(f"{binary} needs glibc 2.{minor}, not 2.{GLIBC_MINOR}")


def _build_base(variant: str, conda: Path, base: Path) -> None:
    runtime = base / "runtime"
    site_packages = runtime / SITE_PACKAGES
    records = inputs.install_conda_packages(conda)
    _copy_python(conda, runtime)
    inputs.install_wheels("build", base / "build-tools")
    inputs.install_wheels(variant, site_packages)
    for pattern in _UNUSED_IN_WHEELS.split():
        remove(site_packages.glob(pattern))
    licenses.collect(records, site_packages, base / "build-tools", base / "licenses")
    for binary in (
        runtime / "bin/python3",
        *runtime.rglob("*.so"),
        *runtime.rglob("*.so.*"),
    ):
        run("strip", "--strip-unneeded", binary)
        check_glibc(binary)
    compile_bytecode(runtime, runtime / STDLIB)


def _copy_python(conda: Path, runtime: Path) -> None:
    copy(conda / f"bin/python{PYTHON}", runtime / "bin/python3")
    for names in inputs.LIBRARIES.values():
        for name in names:
            copy((conda / "lib" / name).resolve(), runtime / "lib" / name)
    stdlib = runtime / STDLIB
    copy(conda / STDLIB, stdlib)
    for pattern in _UNUSED_MODULES.split():
        remove(stdlib.glob(pattern))
    for pattern in _UNUSED_EXTENSIONS.split():
        remove(stdlib.glob(f"lib-dynload/{pattern}.*"))
    # conda's Python looks for time zones only in its own prefix.
    (settings,) = stdlib.glob("_sysconfigdata_*.py")
    with settings.open("a") as file:
        file.write(f"\nbuild_time_vars['TZPATH'] = {_HOST_ZONES!r}\n")
