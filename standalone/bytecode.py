"""Compiles modules. All variants and architectures share the cached bytecode."""

from __future__ import annotations

import hashlib
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from . import inputs
from .architectures import native
from .cache import cached
from .common import PYTHON, run
from .progress import report

_TAG = f"cpython-{PYTHON.replace('.', '')}"
HEADER_BYTES = 16
_MODULES_PER_PROCESS = 300


def add(runtime: Path) -> None:
    """Write bytecode that stays valid when copying changes the files' timestamps."""
    sources = (__file__, inputs.conda_packages(native()))
    cache = cached("bytecode", sources, "Creating the bytecode cache", Path.mkdir)
    missing: dict[Path, Path] = {}
    for module in runtime.rglob("*.py"):
        key = bytes(module.relative_to(runtime)) + b"\0" + module.read_bytes()
        entry = cache / hashlib.sha256(key).hexdigest()
        compiled(module).parent.mkdir(exist_ok=True)
        if entry.exists():
            shutil.copyfile(entry, compiled(module))
        else:
            missing[module] = entry
    if missing:
        report(f"Compiling {len(missing):,} Python modules")
        _compile(runtime, list(missing))
    for module, entry in missing.items():
        # An interrupted build must not leave a truncated entry.
        shutil.copyfile(compiled(module), entry.with_suffix(".new")).rename(entry)


def compiled(module: Path) -> Path:
    """Return the path of a module's bytecode."""
    return module.parent / "__pycache__" / f"{module.stem}.{_TAG}.pyc"


def _compile(runtime: Path, modules: list[Path]) -> None:
    command = (inputs.native_python(), "-I", "-m", "compileall", "-qf", "-s", runtime)

    def compile_from(start: int) -> None:
        batch = modules[start : start + _MODULES_PER_PROCESS]
        run(*command, "--invalidation-mode=unchecked-hash", *batch)

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        list(pool.map(compile_from, range(0, len(modules), _MODULES_PER_PROCESS)))
