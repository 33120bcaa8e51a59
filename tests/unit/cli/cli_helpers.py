"""Helpers that several tests of the commands share."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from pyconsul.cli.main import load_command


def redirect(folder: Path, *flags: str) -> subprocess.CompletedProcess[str]:
    """Run the command; all programs that it can find are in ``folder``."""
    command = [sys.executable, "-m", "pyconsul.cli.main", "connect", "redirect-traffic"]
    environ = os.environ | {"PATH": str(folder)}
    return subprocess.run(
        [*command, *flags], env=environ, capture_output=True, text=True, check=False
    )


def flags_of(name: str) -> set[str]:
    return {flag.label for flag in load_command(name).flags()}
