"""Adds the files that a checkout has outside this directory, and an sdist inside it."""

from __future__ import annotations

import runpy
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


def get_build_hook() -> type[BuildHookInterface]:
    """Return the hook, which extends the one that records the commit."""
    root = Path(__file__).parent
    top = root if (root / "PKG-INFO").exists() else root.parent
    support, shared_hook = top / "support", top / "support/hatch_build.py"

    class SharedFiles(runpy.run_path(str(shared_hook))["Revision"]):
        """Includes ``pyconsul_support`` and the licence."""

        def initialize(self, version: str, build_data: dict[str, Any]) -> None:
            """Name the files for the wheel or the sdist."""
            super().initialize(version, build_data)
            files = build_data["force_include"]
            if self.target_name == "wheel":
                files[str(support / "pyconsul_support")] = "pyconsul_support"
                build_data["extra_metadata"][str(top / "LICENSE")] = "LICENSE"
            else:
                for path in support / "pyconsul_support", shared_hook, top / "LICENSE":
                    files[str(path)] = path.relative_to(top).as_posix()

    return SharedFiles
