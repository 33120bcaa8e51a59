"""Helpers shared by edit forms: conflict detection, write errors and name lists."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any

from pyconsul.types.errors import ConsulError
from pyconsul.ui.forms import Form
from pyconsul.ui.page import DeniedError

CHANGED = (
    "Not saved: another client changed this record. The current version is shown "
    "below the form. Save again to overwrite it."
)
CHANGED_MEANWHILE = "Another client changed this record. This is the current version."
"""Shown on a delete confirmation page if the record changed in the meantime."""


def mark(*parts: object) -> str:
    """Return a fingerprint of a record's state.

    Where the API has no check-and-set, a form carries the fingerprint so that saving
    can detect a concurrent change.
    """
    return blake2b(repr(parts).encode("utf-8", "replace"), digest_size=12).hexdigest()


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a write: its return value, or an error message in ``refused``."""

    value: Any = None
    refused: str = ""


async def attempt(write: Awaitable[Any]) -> Outcome:
    """Await a write and return any error as a message to show with the form."""
    try:
        return Outcome(await write)
    except DeniedError as error:
        return Outcome(refused=f"Your token needs this rule: {error.rule}")
    except ConsulError as error:
        text = str(error)
        return Outcome(refused=text[:1].upper() + text[1:])


async def attempt_if(
    form: Form, began: str, write: Callable[[], Awaitable[Any]], changed: str = CHANGED
) -> Outcome:
    """Run a write only if the form's fingerprint still equals ``began``."""
    if form.get("began") != began:
        return Outcome(refused=changed)
    return await attempt(write())


def words(text: str) -> list[str]:
    """Split text at commas and whitespace, and remove duplicates."""
    return list(dict.fromkeys(text.replace(",", " ").split()))


def some(names: Iterable[str], most: int = 500) -> list[str]:
    """Return sorted names for autocompletion, truncated to keep browsers fast."""
    return sorted(names)[:most]
