"""The type of fields that hold a secret, which their record never prints.

``SecretStr`` is ``str`` at run time. A subclass would need a msgspec hook and a copy in
every request, and would change what the public APIs return. The record hides the value
instead, and ``test_secret_fields.py`` finds the records that do not.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


SecretStr = str
"""A token, password or key in a field of a class that has ``@hide_secrets``."""
HIDDEN = "<hidden>"


def hide_secrets[C: type](kind: C) -> C:
    """Hide the ``SecretStr`` fields in the ``repr`` of a class and its subclasses.

    The class is a struct, a dataclass or a named tuple.
    """
    kind.__repr__ = _redacted  # pyright: ignore[reportAttributeAccessIssue]
    return kind


def secret_fields(kind: type) -> set[str]:
    """Return the names of the ``SecretStr`` fields of a class."""
    return {
        name
        for base in kind.__mro__
        for name, hint in getattr(base, "__annotations__", {}).items()
        if "SecretStr" in str(hint)  # Annotations are not evaluated.
    }


def _redacted(record: Any) -> str:
    kind = record.__class__
    names: tuple[str, ...] = (
        getattr(kind, "__struct_fields__", None)
        or getattr(kind, "_fields", None)
        or tuple(name for name, one in kind.__dataclass_fields__.items() if one.repr)
    )
    secrets = secret_fields(kind)
    values = ((name, getattr(record, name)) for name in names)
    shown = (
        f"{name}={HIDDEN if value and name in secrets else repr(value)}"
        for name, value in values
    )
    return f"{kind.__name__}({', '.join(shown)})"
