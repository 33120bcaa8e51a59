"""Recognize the tool's own output files under any of their paths."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

from pyconsul_template.output.files import real_path


class Destinations:
    """The files and atomic directories that the templates write."""

    def __init__(self, paths: Iterable[Path], item_directories: Iterable[Path]) -> None:
        """``item_directories`` are those in which ``for_each`` also removes files."""
        self._paths = {real_path(path) for path in paths}
        self._item_directories = {real_path(path) for path in item_directories}

    def __contains__(self, path: Path) -> bool:
        real = real_path(path)
        is_removed_item = not (
            self._item_directories.isdisjoint(real.parents) or os.path.lexists(real)
        )
        return is_removed_item or not self._paths.isdisjoint((real, *real.parents))
