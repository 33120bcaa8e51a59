"""Imports modules from the program's own file, in which they appear below ``ROOT``.

``single-file.c`` runs this module before Python can import anything but its built-in
modules, so the annotations are quoted. ``zipimport`` cannot load compiled modules, and
would parse its whole directory in Python at every start.
"""

import _frozen_importlib
import _imp
import marshal
import posix
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from importlib.machinery import ModuleSpec
    from importlib.metadata import Distribution, DistributionFinder
    from types import CodeType, ModuleType
    from typing import Any

    from .resources import Reader

    type File = tuple[int, int, tuple[str, ...]]
    """The offset, the size, and the names of the included libraries that it needs."""
    type Directory = dict[str, "Directory | File"]

    def copy_to_memory(name: str, offset: int, size: int, /) -> str:
        """Return the path of a new file in memory. ``single-file.c`` defines this."""
        ...

    def load_library(path: str, /) -> None:
        """Load a shared library. ``single-file.c`` defines this."""
        ...
else:
    ModuleSpec = _frozen_importlib.ModuleSpec

ROOT = "/proc/self/exe"
LIBRARIES = f"{ROOT}/.libraries"
INDEX_SIZE_BYTES = 4
_BYTECODE_HEADER_BYTES = 16
_SUFFIXES = (*_imp.extension_suffixes(), ".pyc")
_PATCHED = ("botocore.loaders", "certifi.core")

_descriptor = -1
_index: Directory = {}
_copies: dict[str, str] = {}


def install(descriptor: int, index_offset: int) -> None:
    """Read the index of the files, and make their modules importable."""
    global _descriptor, _index
    _descriptor = descriptor
    size = int.from_bytes(posix.pread(descriptor, INDEX_SIZE_BYTES, index_offset))
    _index = marshal.loads(
        posix.pread(descriptor, size, index_offset + INDEX_SIZE_BYTES)
    )
    sys.meta_path.append(Finder)


def lookup(path: str) -> Directory | File | None:
    """Return the entry of a file or directory, if the program contains it."""
    if not f"{path}/".startswith(f"{ROOT}/"):
        return None
    entry: Directory | File | None = _index
    for name in filter(None, path[len(ROOT) :].split("/")):
        entry = entry.get(name) if isinstance(entry, dict) else None
    return entry


def _file(path: str) -> File:
    if not isinstance(entry := lookup(path), tuple):
        raise FileNotFoundError(2, posix.strerror(2), path)
    return entry


def read(path: str) -> bytes:
    """Return the contents of a file."""
    offset, size, _ = _file(path)
    return posix.pread(_descriptor, size, offset)


def real_path(path: str) -> str:
    """Return a path that C code can open, after loading the libraries that it needs."""
    # Two threads must not load two copies. The import lock also survives a fork.
    _imp.acquire_lock()
    try:
        if path not in _copies:
            offset, size, libraries = _file(path)
            for name in libraries:
                load_library(real_path(f"{LIBRARIES}/{name}"))
            _copies[path] = copy_to_memory(path.rpartition("/")[2], offset, size)
        return _copies[path]
    finally:
        _imp.release_lock()


class Loader:
    """Loads a module, or a namespace package if the path is a directory."""

    def __init__(self, path: str) -> None:
        self._path = path

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        """Create a compiled module. Python creates the other kinds itself."""
        if not self._path.endswith(".so"):
            return None
        copy = ModuleSpec(spec.name, spec.loader, origin=real_path(self._path))
        return _imp.create_dynamic(copy)

    def exec_module(self, module: ModuleType) -> None:
        """Run the module's code."""
        name = module.__name__
        if self._path.endswith(".so"):
            _imp.exec_dynamic(module)
        elif self._path.endswith(".pyc"):
            exec(self.get_code(name), vars(module))
        if name in _PATCHED:
            from . import patches

            getattr(patches, name.replace(".", "_"))(module)

    def get_code(self, name: str) -> CodeType:
        """Return the module's bytecode."""
        return marshal.loads(memoryview(read(self._path))[_BYTECODE_HEADER_BYTES:])

    def get_data(self, path: str) -> bytes:
        """Return a file's contents to ``pkgutil``."""
        return read(path)

    def get_resource_reader(self, name: str) -> Reader:
        """Return the module's directory to ``importlib.resources``."""
        from .resources import Reader

        is_namespace = isinstance(lookup(self._path), dict)
        return Reader(self._path if is_namespace else self._path.rpartition("/")[0])


class Finder:
    """The entry of ``sys.meta_path``. An instance lists a directory for ``pkgutil``."""

    def __init__(self, directory: str) -> None:
        if not isinstance(entries := lookup(directory), dict):
            raise ImportError(f"{directory} is not a part of the program")
        self._entries = entries

    def iter_modules(self, prefix: str = "") -> Iterator[tuple[str, bool]]:
        """Yield the name of each module, and whether it is a package."""
        for name, entry in sorted(self._entries.items()):
            if isinstance(entry, dict):
                if "__init__.pyc" in entry:
                    yield prefix + name, True
            elif name.endswith(_SUFFIXES) and name != "__init__.pyc":
                yield prefix + name.partition(".")[0], False

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None, target: object = None, /
    ) -> ModuleSpec | None:
        """Find a module. Directories outside the program are never searched."""
        for directory in path or [ROOT]:
            base = f"{directory}/{name.rpartition('.')[2]}"
            for file in (f"{base}/__init__.pyc", *(base + s for s in _SUFFIXES), base):
                if (entry := lookup(file)) is not None:
                    loader: Any = Loader(file)
                    spec = ModuleSpec(name, loader, origin=file)
                    spec.has_location = isinstance(entry, tuple)
                    if f"{file}/".startswith(f"{base}/"):
                        spec.submodule_search_locations = [base]
                    return spec
        return None

    @staticmethod
    def find_distributions(
        context: DistributionFinder.Context,
    ) -> Iterator[Distribution]:
        """Yield the included packages to ``importlib.metadata``."""
        from .resources import distributions

        return distributions(context.name)
