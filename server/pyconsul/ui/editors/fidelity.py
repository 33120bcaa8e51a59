"""Keep a form from changing the parts of a record that it cannot show."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from pyconsul.entry_kinds.registry import kind_named
from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.wire_fields import NewerField, newer_fields
from pyconsul.ui.forms import Form


def refusal(parts: Sequence[str], alternative: str) -> str:
    """Return why a record with these ``parts`` cannot be saved, or ``""`` if none."""
    if not parts:
        return ""
    return (
        f"This form cannot represent the record's {' and '.join(parts)}, so it cannot "
        f"be saved here. Use {alternative}."
    )


def submitted_line(form: Form, name: str, stored: str) -> str:
    """Return a one-line input's text, or ``stored`` if the user did not change it.

    Browsers remove the newlines from such an input.
    """
    text = form.get(name).strip()
    return stored if _as_shown(text) == _as_shown(stored) else text


def _as_shown(text: str) -> str:
    line = text.replace("\r", "").replace("\n", "").replace("\0", "\ufffd")
    return line.encode("utf-8", "surrogateescape").decode("utf-8", "replace").strip()


def fits_in_line(text: str) -> bool:
    """Return whether a one-line input submits ``text`` unchanged."""
    return _as_shown(f"<{text}>") == f"<{text}>"


def ineffective_fields(entry: ConfigEntry) -> Iterator[NewerField]:
    """Yield the fields that a newer Consul has set, and that pyconsul does not use."""
    definitions = kind_named(entry.kind).definitions()
    return (f for f in newer_fields(definitions, entry.fields) if not f.has_effect)
