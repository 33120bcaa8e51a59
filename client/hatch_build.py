"""Adds the files that a checkout has outside this directory, and an sdist inside it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class SharedFiles(BuildHookInterface):
    """Includes ``pyconsul_support`` and the licence."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Name the files for the wheel or the sdist."""
        root = Path(self.root)
        is_sdist = (root / "PKG-INFO").exists()
        support = (root if is_sdist else root.parent / "support") / "pyconsul_support"
        licence = (root if is_sdist else root.parent) / "LICENSE"
        build_data["force_include"][str(support)] = "pyconsul_support"
        place = "extra_metadata" if self.target_name == "wheel" else "force_include"
        build_data[place][str(licence)] = "LICENSE"
