"""Presents the included files to ``importlib.resources`` and ``importlib.metadata``."""

from __future__ import annotations

import io
import os
import re
from collections.abc import Iterator
from typing import IO, TYPE_CHECKING, Any

from .importer import ROOT, lookup, read

if TYPE_CHECKING:
    from importlib.metadata import Distribution


class Resource:
    """An included file or directory, with the methods of a ``Traversable``."""

    def __init__(self, path: str) -> None:
        self._path = path
        self.name = os.path.basename(path)

    def __str__(self) -> str:
        return self._path

    def joinpath(self, *names: str | os.PathLike[str]) -> Resource:
        """Return a descendant, which need not exist."""
        return Resource(os.path.normpath(os.path.join(self._path, *names)))

    __truediv__ = joinpath

    def is_dir(self) -> bool:
        """Return whether this is a directory."""
        return isinstance(lookup(self._path), dict)

    def is_file(self) -> bool:
        """Return whether this is a file."""
        return isinstance(lookup(self._path), tuple)

    def iterdir(self) -> Iterator[Resource]:
        """Yield the entries of this directory."""
        if not isinstance(entries := lookup(self._path), dict):
            raise NotADirectoryError(self._path)
        return map(self.joinpath, entries)

    def open(self, mode: str = "r", *arguments: Any, **options: Any) -> IO[Any]:
        """Open this file for reading."""
        data = io.BytesIO(self.read_bytes())
        return data if "b" in mode else io.TextIOWrapper(data, *arguments, **options)

    def read_bytes(self) -> bytes:
        """Return the contents of this file."""
        return read(self._path)

    def read_text(self, encoding: str | None = None) -> str:
        """Return the decoded contents of this file."""
        return self.open(encoding=encoding).read()


class Reader:
    """The resource reader of a package."""

    def __init__(self, directory: str) -> None:
        self._directory = directory

    def files(self) -> Resource:
        """Return the package's directory."""
        return Resource(self._directory)


def distributions(name: str | None) -> Iterator[Distribution]:
    """Yield the included package with this name, or all of them."""
    from importlib.metadata import PathDistribution

    prefix = re.sub(r"[-_.]+", "_", name).lower() + "-" if name else ""
    entry: Any
    for entry in Resource(ROOT).iterdir():
        if entry.name.endswith(".dist-info") and entry.name.lower().startswith(prefix):
            yield PathDistribution(entry)
