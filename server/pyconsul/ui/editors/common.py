"""Helpers shared by edit forms: conflict detection, write errors and name lists."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any

from pyconsul.types.errors import ConsulError
from pyconsul.ui.forms import Form
from pyconsul.ui.page import DeniedError

SAVE_CONFLICT = (
    "Not saved: another client changed this record. The current version is shown "
    "below the form. Save again to overwrite it."
)
DELETE_CONFLICT = "Another client changed this record. This is the current version."
"""Shown on a delete confirmation page if the record changed in the meantime."""


def fingerprint_of(*parts: object) -> str:
    """Return a hash of ``parts``, the values that identify a record's version.

    Where the API has no check-and-set, a form carries this fingerprint so that saving
    can detect a concurrent change.
    """
    return blake2b(repr(parts).encode("utf-8", "replace"), digest_size=12).hexdigest()


@dataclass(frozen=True, slots=True)
class WriteResult:
    """The result of a write: its return value, or an error message in ``error``."""

    value: Any = None
    error: str = ""


async def attempt(write: Awaitable[Any]) -> WriteResult:
    """Await a write and return a ``WriteResult``.

    If the write fails, the result holds the error message to show with the form.
    """
    try:
        return WriteResult(await write)
    except DeniedError as error:
        return WriteResult(error=f"Your token needs this rule: {error.rule}")
    except ConsulError as error:
        text = str(error)
        return WriteResult(error=text[:1].upper() + text[1:])


async def attempt_if_unchanged(
    form: Form,
    began: str,
    write: Callable[[], Awaitable[Any]],
    changed: str = SAVE_CONFLICT,
) -> WriteResult:
    """Run ``write`` to save a record, unless another client has changed the record.

    The argument ``began`` is a hash of the record as it is stored now. ``form`` carries
    a hash of the record as it was when the user opened the form. If the hashes differ,
    nothing is written, and the result holds the error message ``changed``.
    """
    if form.get("began") != began:
        return WriteResult(error=changed)
    return await attempt(write())


def split_names(text: str) -> list[str]:
    """Split text at commas and whitespace, and remove duplicates."""
    return list(dict.fromkeys(text.replace(",", " ").split()))


def suggestions(names: Iterable[str], most: int = 500) -> list[str]:
    """Return the first ``most`` names in sorted order, as autocompletion suggestions.

    The list is limited because long lists make browsers slow.
    """
    return sorted(names)[:most]
