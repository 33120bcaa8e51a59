"""The directory of a ``secure-init`` cluster, with changes that are written last."""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping

from pyconsul_support.platform.permissions import make_directories
from pyconsul_support.system.atomic_files import replace_file


class Directory:
    """Collects changed files and messages, so that a rejected command writes nothing.

    File names are relative to ``path``, with ``/`` as the separator.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self.messages: list[str] = []
        self._changed: dict[str, bytes] = {}

    def say(self, *lines: str) -> None:
        """Add lines to print after the files have been written."""
        self.messages += lines

    def absolute(self, name: str) -> str:
        """Return the absolute path of a file."""
        return os.path.abspath(os.path.join(self.path, name))

    def read(self, name: str, *, required: bool = False) -> bytes:
        """Return a file with its pending changes, or no bytes if it is missing."""
        if name in self._changed:
            return self._changed[name]
        try:
            with open(os.path.join(self.path, name), "rb") as file:
                return file.read()
        except FileNotFoundError:
            if required:
                raise
            return b""

    def create(self, folder: str, files: Mapping[str, bytes]) -> None:
        """Add files; raise ``ValueError`` if one exists with other contents."""
        for name, data in files.items():
            if self.read(f"{folder}/{name}") not in (b"", data):
                raise ValueError(
                    f"{self.path}/{folder}/{name} already exists and would be "
                    "overwritten. Move it aside, and run the command again."
                )
        self.replace(folder, files)

    def replace(self, folder: str, files: Mapping[str, bytes]) -> None:
        """Add or replace files."""
        for name, data in files.items():
            if self.read(f"{folder}/{name}") != data:
                self._changed[f"{folder}/{name}"] = data

    def write(self) -> None:
        """Write the files in the order of their first change. New ones are private."""
        for name, data in self._changed.items():
            # makedirs applies the mode only to the last directory.
            parts = name.split("/")
            for depth in range(len(parts)):
                make_directories(os.path.join(self.path, *parts[:depth]) or ".", 0o700)
            path = os.path.realpath(self.absolute(name))
            mode = 0o600
            if os.path.exists(path):
                mode = stat.S_IMODE(os.stat(path).st_mode)
            replace_file(path, data, mode=mode)
