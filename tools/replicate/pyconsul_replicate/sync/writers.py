"""Delay a repeated read while a file is being written, as by ``command > file``."""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Mapping

from pyconsul_support.platform.existing_files import open_for_writing

from .snapshot import BusyError

WAIT_S = 10.0
"""The longest wait, because a file can be meant to be empty, or always be open."""


class Writers:
    """Compares each read of a directory with the last accepted one."""

    def __init__(self) -> None:
        self._accepted: Mapping[str, os.stat_result] = {}
        self._waiting_since: dict[str, float] = {}

    def require_finished(self, root: str, files: Mapping[str, os.stat_result]) -> None:
        """Raise BusyError if a changed file is open for writing or has become empty."""
        accepted = self._accepted
        changed = [
            name
            for name in files.keys() & accepted.keys()
            if files[name].st_ctime_ns != accepted[name].st_ctime_ns
            or files[name].st_mtime_ns != accepted[name].st_mtime_ns
            or files[name].st_size != accepted[name].st_size
        ]
        # The processes of other users and hosts are invisible.
        unfinished = {
            n for n in changed if accepted[n].st_size and not files[n].st_size
        }
        unfinished |= _open_for_writing(root, changed)
        now, earlier = time.monotonic(), self._waiting_since
        self._waiting_since = {name: earlier.get(name, now) for name in unfinished}
        for name, since in sorted(self._waiting_since.items()):
            if now - since < WAIT_S:
                raise BusyError(
                    f"{name} might be incomplete; waiting up to {WAIT_S:g} s"
                )
        self._accepted, self._waiting_since = files, {}


def _open_for_writing(root: str, names: Collection[str]) -> set[str]:
    paths = {name: os.path.realpath(f"{root}/{name}") for name in names}
    in_use = open_for_writing(set(paths.values()))
    return {name for name, path in paths.items() if path in in_use}
