"""What the forms of records have in common: their start, refusals, lists of names."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any

from pyconsul.types.errors import ConsulError
from pyconsul.ui.forms import Form
from pyconsul.ui.page import DeniedError

CHANGED = (
    "Somebody has changed this meanwhile, so nothing was saved. What you see below the "
    "form is how it is now; save again to put yours in its place."
)
CHANGED_MEANWHILE = "Somebody has changed it meanwhile: this is how it is now."
"""Said where a record would go, and is asked about again."""


def mark(*parts: object) -> str:
    """Return what tells one state of a record from another.

    A form carries it where the API has no check-and-set: who saves is told if the
    record is no more what the form began with.
    """
    return blake2b(repr(parts).encode("utf-8", "replace"), digest_size=12).hexdigest()


@dataclass(frozen=True, slots=True)
class Outcome:
    """What became of a write: the answer, or why it was refused."""

    value: Any = None
    refused: str = ""


async def attempt(write: Awaitable[Any]) -> Outcome:
    """Write; a refusal is returned, so that the form comes back with its text."""
    try:
        return Outcome(await write)
    except DeniedError as error:
        return Outcome(refused=f"Your token lacks this rule: {error.rule}")
    except ConsulError as error:
        text = str(error)
        return Outcome(refused=text[:1].upper() + text[1:])


async def attempt_if(
    form: Form, began: str, write: Callable[[], Awaitable[Any]], changed: str = CHANGED
) -> Outcome:
    """Write if the record is still what the form began with."""
    if form.get("began") != began:
        return Outcome(refused=changed)
    return await attempt(write())


def words(text: str) -> list[str]:
    """Return the names of a field: between commas, spaces or lines, each once."""
    return list(dict.fromkeys(text.replace(",", " ").split()))


def some(names: Iterable[str], most: int = 500) -> list[str]:
    """Return names to propose in a field; a browser is slow with more."""
    return sorted(names)[:most]
