"""Converts a tree into programs that each consist of one file.

docs/design/single-file.md describes the format.
"""

from __future__ import annotations

import io
import marshal
import tempfile
import zipfile
from functools import partial
from pathlib import Path
from typing import Any

from . import bytecode, glibc, inputs
from .architectures import Architecture, of_binary
from .cache import cached
from .common import (
    COMMANDS,
    FILES,
    HERE,
    PYTHON,
    SITE_PACKAGES,
    STDLIB,
    copy,
    regular_files,
    run,
)

_SOURCE = FILES / "single-file.c"
_PACKAGE = "pyconsul_startup"
_FOOTER_BYTES = 64
_INDEX_SIZE_BYTES = 4
_MARSHAL_VERSION = 4


class Contents:
    """The part that the programs of one tree share."""

    def __init__(self, tree: Path) -> None:
        self.arch = of_binary(tree / "bin/pyconsul")
        binaries = _binaries(self.arch)
        self._data = bytearray((binaries / "main").read_bytes())
        self._index: dict[str, Any] = {}
        self._library = self._append((binaries / "libpython").read_bytes())
        for name, path in _runtime_files(tree / "runtimes/current").items():
            is_binary = ".so" in path.suffixes
            needed = glibc.other_libraries(path, self.arch) if is_binary else ()
            self._add(name, path.read_bytes(), tuple(sorted(needed)))
        startup = _startup_bytecode()
        self._importer = startup.pop("importer")[bytecode.HEADER_BYTES :]
        for name, data in startup.items():
            self._add(f"{_PACKAGE}/{name}.pyc", data)
        self._licenses = {"LICENSE": tree / "LICENSE"} | {
            str(path.relative_to(tree / "share")): path
            for path in regular_files(tree / "share/licenses")
        }

    def program(self, command: str, version_line: str) -> bytes:
        """Return the program that runs one of the ``COMMANDS``."""
        file = io.BytesIO()
        file.write(self._data)
        settings = _marshal((command, COMMANDS[command], version_line))
        entry = (file.tell(), file.write(settings), ())
        importer = (file.tell(), file.write(self._importer))
        index = _marshal(self._index | {".program": entry})
        file.write(len(index).to_bytes(_INDEX_SIZE_BYTES) + index)
        footer = " ".join(map(str, ("pyconsul", *self._library, *importer)))
        # The licences stay with a copy of the program, and unzip can extract them.
        with zipfile.ZipFile(file, "a", zipfile.ZIP_DEFLATED) as licenses:
            for name, path in self._licenses.items():
                licenses.writestr(name, path.read_bytes())
            licenses.comment = footer.ljust(_FOOTER_BYTES).encode()
        return file.getvalue()

    def _append(self, data: bytes) -> tuple[int, int]:
        self._data += data
        return len(self._data) - len(data), len(data)

    def _add(self, path: str, data: bytes, libraries: tuple[str, ...] = ()) -> None:
        *parents, name = path.split("/")
        directory = self._index
        for parent in parents:
            directory = directory.setdefault(parent, {})
        directory[name] = (*self._append(data), libraries)


def _marshal(value: Any) -> bytes:
    return marshal.dumps(value, _MARSHAL_VERSION)


def _runtime_files(runtime: Path) -> dict[str, Path]:
    """Return the files by their names in the program, which has one import root."""
    roots = [
        runtime / name for name in (SITE_PACKAGES, f"{STDLIB}/lib-dynload", STDLIB)
    ]
    files: dict[str, Path] = {}
    for path in regular_files(runtime / "lib"):
        root = next(filter(path.is_relative_to, roots), None)
        if root is None or path.parent.suffix == ".libs":
            files[f".libraries/{path.name}"] = path
        elif path.suffix == ".py":
            files[f"{path.relative_to(root)}c"] = bytecode.compiled(path)
        elif path.suffix != ".pyc":
            files[str(path.relative_to(root))] = path
    return files


def _startup_bytecode() -> dict[str, bytes]:
    with tempfile.TemporaryDirectory() as scratch:
        for source in (HERE / "startup").glob("*.py"):
            copy(source, Path(scratch, _PACKAGE, source.name))
        bytecode.add(Path(scratch))
        modules = sorted(Path(scratch).rglob("*.py"))
        return {path.stem: bytecode.compiled(path).read_bytes() for path in modules}


def _binaries(arch: Architecture) -> Path:
    return cached(
        f"{arch.name}-single-file",
        (__file__, glibc.__file__, _SOURCE, inputs.conda_packages(arch)),
        f"Compiling the start of the single-file programs for {arch.name}",
        partial(_compile, arch),
    )


def _compile(arch: Architecture, target: Path) -> None:
    conda = inputs.conda_packages(arch)
    copy(conda / f"lib/libpython{PYTHON}.so.1.0", target / "libpython")
    run(arch.tool("strip"), "--strip-unneeded", target / "libpython")
    run(
        *(arch.tool("gcc"), "-O2", "-s", *glibc.compiler_options(arch)),
        *("-fPIE", "-pie", "-Wl,-z,relro,-z,now", f'-DPACKAGE="{_PACKAGE}"'),
        *(f"-I{conda}/include/python{PYTHON}", "-o", target / "main", _SOURCE),
        # With all of glibc loaded, the loader never searches a library's RPATH.
        *("-Wl,--no-as-needed", *(f"-l:{name}" for name in glibc.LIBRARIES)),
        f"-L{glibc.sysroot(arch)}/lib64",
    )
    for binary in target.iterdir():
        glibc.check(binary, arch, set())
