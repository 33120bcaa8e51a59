"""What one read of a sync's source knows about each key.

A key is present, absent or unknown. It is absent only if the read could have seen a
file for it and found none, and only absent keys are pruned.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine, Iterator
from enum import Enum
from typing import Any, Protocol

import msgspec

from pyconsul_client.errors import ClientError


class SourceError(ClientError):
    """A file cannot be read or converted to keys."""


class BusyError(SourceError):
    """A program is changing the files, so the state of every path is unknown."""


class Severity(Enum):
    """How a run reports an unknown path."""

    SILENT = "silent"
    """The user asked to leave the path alone, so its keys are not listed."""
    NOTE = "note"
    """The plan lists the keys that are kept."""
    WARNING = "warning"
    """The run also prints a warning, even if the path has no keys."""
    ERROR = "error"
    """The run fails if ``-prune`` would otherwise delete one of the path's keys."""


class Unknown(msgspec.Struct, frozen=True):
    """Why the content of a path is not known."""

    reason: str
    severity: Severity = Severity.NOTE


LEFT_ALONE = Unknown("is excluded", Severity.SILENT)
IGNORED = Unknown("is ignored by Git")
UNSTORABLE = Unknown("cannot be a file name on this system")


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """The result of reading a source. Keys and paths are relative to the source."""

    name: str
    """The source's path or URL, for messages."""
    values: dict[str, bytes]
    """The present keys."""
    unknown: dict[str, tuple[str, Unknown]]
    """The path and the reason for each key that is unknown, with all keys below it."""
    leaves_alone: Callable[[str], bool]
    """Whether a key's name is hidden or excluded, whichever files exist."""
    ignored_files: Callable[[Collection[str]], dict[str, str]] = lambda _: {}
    """Maps the keys that a missing file could set to that file, if Git ignores it."""
    commit: str = ""
    """The Git commit of the files, if it was requested."""
    unstorable: Callable[[Collection[str]], set[str]] = lambda _: set()
    """Selects the keys for which this system could not have a file."""

    def unknown_among(self, keys: Collection[str]) -> dict[str, tuple[str, Unknown]]:
        """Return why keys without a value are unknown; the others are absent.

        This can run Git, and raise SourceError.
        """
        found = {key: why for key in keys if (why := self.why_unknown(key))}
        unstorable = self.unstorable([key for key in keys if key not in found])
        found |= {key: (key, UNSTORABLE) for key in unstorable}
        ignored = self.ignored_files([key for key in keys if key not in found])
        return found | {key: (path, IGNORED) for key, path in ignored.items()}

    def why_unknown(self, key: str) -> tuple[str, Unknown] | None:
        """Return why a key without a value is unknown, if the read shows that."""
        if self.leaves_alone(key):
            return key, LEFT_ALONE
        names = (*lineage(key), "")
        return next((self.unknown[n] for n in names if n in self.unknown), None)

    def warnings(self) -> list[str]:
        """Return a message for each unknown path that the user might not expect."""
        return sorted(
            f"{path or self.name} {why.reason}"
            for path, why in set(self.unknown.values())
            if why.severity is Severity.WARNING
        )


class Source(Protocol):
    """A directory or a Git URL."""

    async def read(self) -> Snapshot:
        """Return the current keys; raise SourceError."""
        ...

    def watch(self, changed: Callable[[], None]) -> Coroutine[Any, Any, None]:
        """Return a coroutine that calls ``changed`` when another read is due.

        It covers all changes after this call, and runs until it is cancelled.
        """
        ...


def lineage(path: str) -> Iterator[str]:
    """Yield a path and then each of its parents."""
    while path:
        yield path
        path = path.rpartition("/")[0]
