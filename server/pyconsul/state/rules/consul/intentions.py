"""The changes of single intentions that Consul rejects while it applies them.

A Consul leader logs such a change before it validates the intention.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul.entry_kinds.malformed import as_map, maps_in
from pyconsul.types.errors import CommandError
from pyconsul.types.gomsgpack import Plain

_DESCRIPTION_MAX = 512
_META_PAIRS, _META_KEY_MAX, _META_VALUE_MAX = 64, 128, 512
_METHODS = (
    "GET",
    "HEAD",
    "POST",
    "PUT",
    "PATCH",
    "DELETE",
    "CONNECT",
    "OPTIONS",
    "TRACE",
)
_HEADER_TESTS = ("Present", "Exact", "Prefix", "Suffix", "Contains", "Regex")


def normalized(source: Plain) -> Plain:
    """Return a source with the methods of its permissions in upper case."""
    permissions = [*map(_with_upper_case_methods, maps_in(source.get("Permissions")))]
    return source | {"Permissions": permissions} if permissions else source


def _with_upper_case_methods(permission: Plain) -> Plain:
    http = as_map(permission.get("HTTP"))
    methods = [str(method).upper() for method in http.get("Methods") or ()]
    return permission | {"HTTP": http | {"Methods": methods}} if methods else permission


def check_sources(destination: str, sources: Sequence[Plain], *, by_id: bool) -> None:
    """Raise ``CommandError`` if Consul rejects the sources that a change leaves."""
    if not _is_name(destination):
        raise CommandError("Name must be a service name or '*'")
    for at, source in enumerate(sources):
        if problem := _source_problem(source, destination, by_id):
            raise CommandError(f"Sources[{at}].{problem}")


def _is_name(name: str) -> bool:
    return name == "*" or (bool(name) and "*" not in name)


def _size(text: object) -> int:
    return len(str(text or "").encode(errors="surrogateescape"))


def _source_problem(source: Plain, destination: str, by_id: bool) -> str:
    meta, permissions = as_map(source.get("LegacyMeta")), source.get("Permissions")
    if not _is_name(source.get("Name") or ""):
        return "Name must be a service name or '*'"
    # Only Consul Enterprise, which has sameness groups, writes a partition.
    if source.get("SamenessGroup") and "Partition" not in source:
        return "SamenessGroup needs Consul Enterprise"
    if _size(source.get("Description")) > _DESCRIPTION_MAX:
        return f"Description exceeds maximum length {_DESCRIPTION_MAX}"
    if meta and not by_id:
        return (
            "LegacyMeta must be omitted; Consul cannot change an intention by name "
            "while another one of the destination has an ID and Meta"
        )
    if len(meta) > _META_PAIRS or any(
        _size(key) > _META_KEY_MAX or _size(value) > _META_VALUE_MAX
        for key, value in meta.items()
    ):
        return "Meta exceeds the maximum size"
    if by_id and not source.get("LegacyID"):
        return "LegacyID must be set"
    if source.get("Type") not in (None, "", "consul"):
        return "Type must be set to 'consul'"
    if (by_id or not permissions) and source.get("Action") not in ("allow", "deny"):
        return "Action must be set to 'allow' or 'deny'"
    if permissions and (source.get("Action") or destination == "*"):
        return "Permissions cannot be used with Action or the wildcard destination"
    if not all(map(_is_valid_permission, maps_in(permissions))):
        return "Permissions has an invalid item"
    return ""


def _is_valid_permission(permission: Plain) -> bool:
    http = as_map(permission.get("HTTP"))
    literal = [*filter(None, map(http.get, ("PathExact", "PathPrefix")))]
    paths = len(literal) + bool(http.get("PathRegex"))
    headers, methods = maps_in(http.get("Header")), http.get("Methods") or ()
    return (
        permission.get("Action") in ("allow", "deny")
        and bool(paths or headers or methods)
        and paths <= 1
        and all(str(path).startswith("/") for path in literal)
        and all(
            header.get("Name") and sum(bool(header.get(t)) for t in _HEADER_TESTS) == 1
            for header in headers
        )
        and len(methods) == sum(method in methods for method in _METHODS)
    )
