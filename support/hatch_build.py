"""Records the Git commit in the wheels and source distributions of all packages."""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

_MODULE = '"""The commit of this build."""\n\nREVISION = "{}"\n'


def revision_of(root: Path) -> str:
    """Return the commit of a checkout or an unpacked sdist, or "" if it is unknown."""
    if (root / "PKG-INFO").exists() and (root / "REVISION").exists():
        return (root / "REVISION").read_text().strip()
    if not (root / ".git").exists():  # A parent directory can be another repository.
        return ""

    def git(*words: str) -> str:
        return subprocess.check_output(["git", *words], cwd=root, text=True).strip()

    try:
        commit = git("rev-parse", "HEAD")[:8]
        changes = git("status", "--porcelain", "--untracked-files=no")
    except (OSError, subprocess.CalledProcessError):
        return ""
    return f"{commit}+CHANGES" if changes else commit


class Revision(BuildHookInterface):
    """Adds the file ``REVISION``, and fills ``pyconsul.revision`` in a wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Write the files to a temporary directory, and name them for the build."""
        self._scratch = tempfile.TemporaryDirectory()
        if version == "editable":  # The commit would be outdated after the next one.
            return
        revision, scratch = revision_of(Path(__file__).parents[1]), self._scratch.name
        plain, module = Path(scratch, "REVISION"), Path(scratch, "revision.py")
        plain.write_text(f"{revision}\n")
        module.write_text(_MODULE.format(revision))
        is_wheel = self.target_name == "wheel"
        place = "extra_metadata" if is_wheel else "force_include"
        build_data[place][str(plain)] = "REVISION"
        if revision and self.config.get("module"):  # Docker copies only the module.
            path = "pyconsul/revision.py" if is_wheel else "server/pyconsul/revision.py"
            build_data["force_include"][str(module)] = path

    def finalize(self, *_: object) -> None:
        """Delete the temporary directory."""
        self._scratch.cleanup()
