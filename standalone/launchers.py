"""Adds the commands: for each, a static launcher and the script that it runs."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from . import glibc, inputs
from .architectures import Architecture
from .cache import cached
from .common import COMMANDS, FILES, GLIBC_MINOR, ROOT, copy, run, write

SOURCE = FILES / "launcher.c"
_INTERPRETER = "bin/python3-launcher"
_SCRIPT = """\
import os
import sys

# The launcher has renamed these variables to hide them from CPython and the loader.
for name in ("PYTHONEXECUTABLE", "__PYVENV_LAUNCHER__", "LD_PRELOAD"):
    if (value := os.environ.pop("_PYCONSUL_" + name, None)) is not None:
        os.environ[name] = value

# The agent reads this path when it restarts in place.
LAUNCHER = os.environ.pop("_PYCONSUL_LAUNCHER", "")

if sys.executable.endswith("/{interpreter}"):
    import ctypes

    # The host's nsswitch.conf can name modules that the bundled glibc lacks.
    # Without that file, glibc would prefer DNS to /etc/hosts.
    configure = ctypes.CDLL(None)["__nss_configure_lookup"]
    configure(b"hosts", b"files dns")
    for database in (b"passwd", b"group", b"services"):
        configure(database, b"files")

from {module} import {function}

raise SystemExit({function}())
"""


def add(arch: Architecture, runtime: Path, tree: Path) -> None:
    """Write the tree's ``bin``, and the files that it needs in the runtime."""
    code = (__file__, glibc.__file__, SOURCE, ROOT / "pyproject.toml")
    compiled = cached(
        f"{arch.name}-launchers",
        (*code, inputs.conda_packages(arch)),
        f"Compiling the launchers for {arch.name}",
        partial(_compile, arch),
    )
    copy(compiled / "python3", runtime / _INTERPRETER)
    for name in (*COMMANDS, "python3"):
        (runtime / "glibc" / name).symlink_to(glibc.LOADER)
    for name, entry_point in COMMANDS.items():
        module, function = entry_point.split(":")
        text = _SCRIPT.format(
            module=module, function=function, interpreter=_INTERPRETER
        )
        write(runtime / "scripts" / name, text)
        (runtime / "bin" / name).symlink_to("python3")
        copy(compiled / name, tree / "bin" / name)


def macros(arch: Architecture, command: str) -> list[str]:
    """Return the compiler options that configure a launcher."""
    return [
        f'-DCOMMAND="{command}"',
        f'-DINTERPRETER="{_INTERPRETER}"',
        "-DLIBRARIES=" + ",".join(f'"{name}"' for name in glibc.LIBRARIES),
        f'-DLOADER="{arch.loader}"',
        f'-DMACHINE="{arch.machine}"',
        f'-DOLDEST_GLIBC="GLIBC_2.{GLIBC_MINOR}"',
    ]


def _compile(arch: Architecture, target: Path) -> None:
    options = (
        *("-O2", "-s", "-static", "-Wl,--gc-sections", *glibc.compiler_options(arch)),
        # A recent GCC's unwinder needs glibc 2.35, but the launcher never unwinds.
        "-Wl,--defsym=_dl_find_object=abort",
    )
    target.mkdir()
    for command in (*COMMANDS, ""):
        output = target / (command or "python3")
        run(arch.tool("gcc"), *options, *macros(arch, command), "-o", output, SOURCE)
