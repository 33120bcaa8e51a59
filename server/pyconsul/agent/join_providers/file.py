"""``provider=file path=F``: reads addresses from a file on every join attempt.

Addresses are separated by whitespace, and ``#`` starts a comment.
"""

from __future__ import annotations

import asyncio

from pyconsul.agent.join_providers import (
    DiscoverError,
    Settings,
    reject_unknown_settings,
)
from pyconsul_support.system.text_file import decoded

MAX_BYTES = 1 << 20


def validate(settings: Settings) -> None:
    """Raise ``DiscoverError`` if the settings are invalid."""
    reject_unknown_settings("file", settings, "path")
    if not settings.get("path"):
        raise DiscoverError("discover-file: path is missing")


async def find(settings: Settings) -> list[str]:
    """Return the addresses in the file; raises ``DiscoverError``."""
    path = settings["path"]
    try:
        return addresses(await asyncio.to_thread(_read, path))
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise DiscoverError(f"discover-file: open {path}: {reason}") from None


def addresses(text: str) -> list[str]:
    """Return the whitespace-separated addresses in ``text``, ignoring comments."""
    lines = (line.partition("#")[0] for line in text.splitlines())
    return [word for line in lines for word in line.split()]


def _read(path: str) -> str:
    with open(path, "rb") as file:
        return decoded(file.read(MAX_BYTES), "replace")
