"""The types of template values, with which both languages are linted without data."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from pyconsul_client.records import HealthCheck
from pyconsul_template.data.nomad_records import NomadService, VariableMetadata
from pyconsul_template.data.records import (
    EMPTY_IN_GO,
    Instance,
    NodeDetail,
    NodeRecord,
    NodeService,
    Pair,
    ServiceName,
    did_you_mean,
    spellings,
)


class RecordType(Struct, frozen=True):
    """The type of a template value, as inferred by the template linter.

    The value is a list of ``kind`` records if ``is_list`` is true, and otherwise a
    single record.
    """

    kind: type[Struct]
    is_list: bool = True

    def field_error(self, name: str, *, is_go: bool = False) -> str:
        """Return an error message if this record type has no field ``name``, or ``""``.

        If ``is_go`` is true, only the capitalized field names that Go templates use are
        valid. List types are not checked.
        """
        if self.is_list or (hasattr(self.kind, name) and not is_go):
            return ""
        known = [own for own in spellings(self.kind) if own[0].isupper() or not is_go]
        if name in known or (is_go and (self.kind, name) in EMPTY_IN_GO):
            return ""
        return f"{self.kind.__name__} has no field {name!r}{did_you_mean(name, known)}"


class Linter:
    """The type rules and the error list that the linters of both languages share.

    A subclass walks its language's syntax tree. A type that is not a ``RecordType`` is
    unknown, and is never an error.
    """

    def __init__(self, *, is_go: bool) -> None:
        self.errors: set[tuple[int, str]] = set()
        """The position in the template and the message of each error."""
        self._is_go = is_go

    def field(self, at: int, kind: object, name: str) -> RecordType | None:
        """Return the type of a record's field, and report a nonexistent field."""
        if not isinstance(kind, RecordType) or kind.is_list:
            return None
        if reason := kind.field_error(name, is_go=self._is_go):
            self.errors.add((at, reason))
        return _INNER.get((kind.kind, spellings(kind.kind).get(name, "")))


def element_of(kind: object) -> RecordType | None:
    """Return the type of a list's elements, or ``None`` if ``kind`` is not a list."""
    if isinstance(kind, RecordType) and kind.is_list:
        return RecordType(kind.kind, is_list=False)
    return None


_INNER: Mapping[tuple[type[Struct], str], RecordType] = {
    (Instance, "checks"): RecordType(HealthCheck),
    (NodeDetail, "services"): RecordType(NodeService),
    (NodeDetail, "node"): RecordType(NodeRecord, is_list=False),
}
RETURN_TYPES: Mapping[str, RecordType] = {
    **dict.fromkeys(("service", "connect", "query"), RecordType(Instance)),
    **dict.fromkeys(("ls", "tree", "safe_ls", "safe_tree"), RecordType(Pair)),
    **dict.fromkeys(("safeLs", "safeTree"), RecordType(Pair)),
    **dict.fromkeys(("checks", "health_state", "healthState"), RecordType(HealthCheck)),
    "safeService": RecordType(Instance),
    "services": RecordType(ServiceName),
    **dict.fromkeys(("nomad_services", "nomadServices"), RecordType(ServiceName)),
    **dict.fromkeys(("nomad_service", "nomadService"), RecordType(NomadService)),
    **dict.fromkeys(
        ("nomad_var_list", "nomadVarList", "nomad_var_list_safe", "nomadVarListSafe"),
        RecordType(VariableMetadata),
    ),
    "nodes": RecordType(NodeRecord),
    "node": RecordType(NodeDetail, is_list=False),
    "kv": RecordType(Pair, is_list=False),
}
"""The return type of each lookup, by function name."""
