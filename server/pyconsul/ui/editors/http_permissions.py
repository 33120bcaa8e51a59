"""Conversion between the HTTP permissions of intentions and form fields (sans-IO).

Header matches are written one per line, like CSS attribute selectors: ``x-user``
(present), ``x-user=a`` (exact), ``^=`` (prefix), ``$=`` (suffix) and ``~=`` (regular
expression). A leading ``!`` inverts the match.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from pyconsul.types.errors import BadRequestError
from pyconsul.types.intentions import (
    IntentionHTTPHeaderPermission,
    IntentionHTTPPermission,
    IntentionPermission,
)
from pyconsul.ui.editors.common import split_names
from pyconsul.ui.editors.fidelity import fits_in_line
from pyconsul.ui.forms import Form

PATHS = {"prefix": "starts with", "exact": "is", "regex": "matches"}
_HEADER = re.compile(r"(!?)([^\s=^$~!]+)(?:([\^$~]?)=(.*))?")
_OPERATORS = {"": "exact", "^": "prefix", "$": "suffix", "~": "regex"}


@dataclass(frozen=True, slots=True)
class PermissionRow:
    """One HTTP permission of an intention, as a row of form fields."""

    action: str = "allow"
    path: str = "prefix"
    at: str = ""
    methods: str = ""
    headers: str = ""

    @property
    def is_empty(self) -> bool:
        """Whether the row has no path, methods or headers."""
        return not (self.at or self.methods or self.headers)


def to_row(one: IntentionPermission) -> PermissionRow:
    """Convert an intention permission to form fields."""
    http = one.http or IntentionHTTPPermission()
    path = "exact" if http.path_exact else "regex" if http.path_regex else "prefix"
    return PermissionRow(
        one.action,
        path,
        http.path_exact or http.path_regex or http.path_prefix,
        " ".join(http.methods or ()),
        "\n".join(map(header_text, http.header or ())),
    )


def header_text(one: IntentionHTTPHeaderPermission) -> str:
    """Format a header match, such as ``!x-user^=a``."""
    text = ("!" if one.invert else "") + one.name
    for sign, name in _OPERATORS.items():
        value: str = getattr(one, name)
        if value:
            return f"{text}{sign}={value}"
    return text


def describe_match(one: IntentionPermission) -> str:
    """Describe, in one line, the HTTP requests that an intention permission matches.

    For example, ``POST /v1/charges…`` means POST requests with that path prefix.
    """
    fields = to_row(one)
    parts = [fields.methods.replace(" ", ", ")] if fields.methods else []
    if fields.at:
        ends = {"prefix": "…", "exact": "", "regex": ""}[fields.path]
        parts.append(("~" if fields.path == "regex" else "") + fields.at + ends)
    parts += fields.headers.splitlines()
    text = " ".join(parts) or "every request"
    providers = " or ".join(one.jwt.provider_names) if one.jwt else ""
    return f"{text} with a JWT from {providers}" if providers else text


def read_rows(form: Form) -> list[PermissionRow]:
    """Return the permission rows of a submitted form, without validation."""
    names = ("p-action", "p-path", "p-at", "p-methods", "p-headers")
    columns = [form.all(name) for name in names]
    return [PermissionRow(*row) for row in zip(*columns, strict=False)]


def permissions(rows: Iterable[PermissionRow]) -> list[IntentionPermission]:
    """Convert form rows to an intention's HTTP permissions, skipping empty rows.

    Raise ``BadRequestError`` if a row is invalid.
    """
    return [_permission(row) for row in rows if not row.is_empty]


def _permission(row: PermissionRow) -> IntentionPermission:
    path = row.path if row.path in PATHS and row.at else ""
    return IntentionPermission(
        action="deny" if row.action == "deny" else "allow",
        http=IntentionHTTPPermission(
            path_exact=row.at if path == "exact" else "",
            path_prefix=row.at if path == "prefix" else "",
            path_regex=row.at if path == "regex" else "",
            header=[_header(line) for line in row.headers.splitlines() if line.strip()]
            or None,
            methods=[method.upper() for method in split_names(row.methods)] or None,
        ),
    )


def _header(line: str) -> IntentionHTTPHeaderPermission:
    match = _HEADER.fullmatch(line.strip())
    if match is None:
        raise BadRequestError(
            f'Invalid header match "{line.strip()}": use NAME or NAME=VALUE'
        )
    inverts, name, sign, value = match.groups()
    if sign is None:
        return IntentionHTTPHeaderPermission(
            name=name, present=True, invert=bool(inverts)
        )
    return IntentionHTTPHeaderPermission(
        name=name,
        exact="" if sign else value,
        prefix=value if sign == "^" else "",
        suffix=value if sign == "$" else "",
        regex=value if sign == "~" else "",
        invert=bool(inverts),
    )


def fits_in_form(entries: Sequence[IntentionPermission]) -> bool:
    """Return whether the UI's intention form can edit the HTTP permissions ``entries``.

    The result is false if converting them to form fields and back would change them.
    """
    rows = [*map(to_row, entries)]
    if not all(
        fits_in_line(t) for row in rows for t in (row.at, *row.headers.split("\n"))
    ):
        return False
    try:
        again = permissions(rows)
    except BadRequestError:
        return False
    has_jwt = any(entry.jwt for entry in entries)
    return not has_jwt and _normalize(again) == _normalize(entries)


def _normalize(entries: Iterable[IntentionPermission]) -> list[object]:
    """Normalize permissions for comparison, treating ``None`` as ``[]``."""
    normalized: list[object] = []
    for entry in entries:
        http = entry.http or IntentionHTTPPermission()
        path = http.path_exact, http.path_prefix, http.path_regex
        normalized.append((entry.action, path, http.header or [], http.methods or []))
    return normalized
