"""Read envconsul's configuration from a command line."""

from __future__ import annotations

from pyconsul_envconsul.cli import ENVCONSUL
from pyconsul_envconsul.config import CommandLine, Config


def config(*argv: str, environ: dict[str, str] | None = None) -> Config:
    return CommandLine(ENVCONSUL.read(argv)).config(environ or {})
