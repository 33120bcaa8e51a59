"""Builds the part that depends only on the pins: Python and the dependencies."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from . import glibc, inputs
from .architectures import Architecture
from .cache import cached
from .common import PYTHON, SITE_PACKAGES, STDLIB, copy, remove, run

_UNUSED_MODULES = """
    **/__pycache__ *.orig _sysconfigdata_*conda* config-* curses dbm ensurepip idlelib
    pydoc_data site-packages sqlite3 test tkinter turtle* venv
"""
_UNUSED_EXTENSIONS = """
    *test* _curses* _remote_debugging _sqlite3 _tkinter _uuid _xx* _zstd
    readline xx*
"""
_UNUSED_IN_WHEELS = "bin **/*.c **/*.pxd **/*.pxi **/*.pyi **/*.pyx"
_SYSCONFIG_PATH = "os.environ.get('_PYTHON_SYSCONFIGDATA_PATH')"
_HOST_ZONES = "/usr/share/zoneinfo:/usr/lib/zoneinfo:/usr/share/lib/zoneinfo"


def cached_base(variant: str, arch: Architecture) -> Path:
    """Return a runtime without pyconsul and without bytecode."""
    conda, wheels = inputs.conda_packages(arch), inputs.wheels(variant, arch)
    return cached(
        f"{arch.name}-{variant}-runtime",
        (__file__, glibc.__file__, conda, wheels),
        "Stripping and checking the binaries",
        partial(_build_base, arch, conda, wheels),
    )


def _build_base(arch: Architecture, conda: Path, wheels: Path, runtime: Path) -> None:
    _copy_python(conda, runtime)
    copy(wheels, runtime / SITE_PACKAGES)
    for pattern in _UNUSED_IN_WHEELS.split():
        remove((runtime / SITE_PACKAGES).glob(pattern))
    libraries = [*runtime.rglob("*.so"), *runtime.rglob("*.so.*")]
    binaries = [runtime / "bin/python3", *libraries]
    for binary in binaries:
        glibc.check(binary, arch, {library.name for library in libraries})
    glibc.copy_libraries(arch, runtime / "glibc")
    run(arch.tool("strip"), "--strip-unneeded", *binaries, *runtime.glob("glibc/*"))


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
    # Even in isolated mode, this variable would name a directory with code to run.
    source = stdlib / "sysconfig/__init__.py"
    before, after = source.read_text().split(_SYSCONFIG_PATH)
    source.write_text(f"{before}None{after}")
    # conda's Python looks for time zones only in its own prefix.
    (settings,) = stdlib.glob("_sysconfigdata_*.py")
    with settings.open("a") as file:
        file.write(f"\nbuild_time_vars['TZPATH'] = {_HOST_ZONES!r}\n")
