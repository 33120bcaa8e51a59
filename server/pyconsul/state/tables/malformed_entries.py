"""Replace the malformed restrictions of a config entry with their strictest values.

Decoding treats a value of the wrong type as missing, so that a snapshot always opens.
A missing restriction would widen access. The replacements are ordinary field values,
so they also apply after the next snapshot and in secondary datacenters.
"""

from __future__ import annotations

from copy import deepcopy
from typing import Any, cast

from pyconsul.types.config_entries import Field, Plain, has_malformed, is_malformed
from pyconsul.types.config_entry_kinds import KINDS
from pyconsul.types.intentions import WILDCARD, precedence

_INTENTIONS = "service-intentions"
_SOURCE_CONDITIONS = ("Name", "Permissions", "Precedence", "Peer", "SamenessGroup")
_TLS_1_3: Plain = {"TLSMinVersion": "TLSv1_3"}
_INGRESS_TLS: Plain = {"Enabled": True, **_TLS_1_3}
_NORMALIZATION: Plain = {
    "HeadersWithUnderscoresAction": "REJECT_REQUEST",
    "MergeSlashes": True,
    "PathWithEscapedSlashesAction": "REJECT_REQUEST",
}
_UNUSABLE = "malformed.invalid"
"""A file name and server name with which no TLS connection succeeds."""
_STRICTEST: dict[str, Plain] = {
    "mesh": {
        "TransparentProxy.MeshDestinationsOnly": True,
        "TLS.Incoming": _TLS_1_3,
        "TLS.Outgoing": _TLS_1_3,
        "HTTP.Incoming.RequestNormalization": _NORMALIZATION,
    },
    "service-defaults": {"MutualTLSMode": "strict"},
    "ingress-gateway": {
        "TLS": _INGRESS_TLS,
        "Listeners.TLS": _INGRESS_TLS,
        # A listener with SDS always uses TLS.
        "Listeners.Services.TLS": {"SDS": {"CertResource": _UNUSABLE}},
    },
    "terminating-gateway": {"Services.CAFile": _UNUSABLE, "Services.SNI": _UNUSABLE},
}
"""For each kind, maps the path of a restricting field to its strictest value."""


def restrict_malformed(kind: str, name: str, given: Plain) -> None:
    """Replace the malformed restrictions in ``given``, a config entry's decoded map.

    The map is changed in place. A well-formed entry stays unchanged.
    """
    if kind == _INTENTIONS:
        _deny_malformed_sources(name, given)
    elif kind in _STRICTEST and has_malformed(KINDS[kind], given):
        # The paths can share a malformed parent, which the first replacement repairs.
        original = deepcopy(given)
        for path, strictest in _STRICTEST[kind].items():
            _restrict(KINDS[kind], original, given, path.split("."), strictest)


def _restrict(
    fields: tuple[Field, ...],
    original: Plain,
    result: Plain,
    path: list[str],
    strictest: Any,
) -> None:
    """Store ``strictest`` at ``path`` in ``result`` if ``original`` is malformed there.

    A path that passes through a list applies to each item.
    """
    name, *rest = path
    field, value = _field(fields, name), original.get(name)
    if not is_malformed(field, value):
        return
    if field.form == "list":
        for item, target in zip(_maps(value), _maps(result[name]), strict=True):
            _restrict(_members(field), item, target, rest, strictest)
    elif rest and isinstance(value, dict):
        _restrict(_members(field), cast(Plain, value), result[name], rest, strictest)
    else:
        for step in reversed(rest):
            strictest = {step: strictest}
        kept = result[name]
        both = isinstance(kept, dict) and isinstance(strictest, dict)
        result[name] = kept | strictest if both else strictest


def _deny_malformed_sources(destination: str, given: Plain) -> None:
    """Deny each source of a ``service-intentions`` entry with a malformed condition.

    A source without a readable name might have denied any service, so the wildcard
    source is then denied.
    """
    field, listed = _field(KINDS[_INTENTIONS], "Sources"), given.get("Sources")
    denies_all = is_malformed(_field(KINDS[_INTENTIONS], "JWT"), given.get("JWT"))
    if not (denies_all or is_malformed(field, listed)):
        return
    conditions = [_field(_members(field), name) for name in _SOURCE_CONDITIONS]
    sources = _maps(listed)
    denied = [
        source
        for source in sources
        if denies_all
        or any(is_malformed(one, source.get(one.name)) for one in conditions)
    ]
    names = [source.get("Name") for source in sources]
    if listed and (sources != listed or not all(map(_is_name, names))):
        if WILDCARD not in names:
            sources.append({"Name": WILDCARD})
        denied += [source for source in sources if source.get("Name") == WILDCARD]
    for source in denied:
        source["Action"] = "deny"
        source["Precedence"] = precedence(source.get("Name") or "", destination)
    given["Sources"] = sources


def _is_name(value: object) -> bool:
    return isinstance(value, str) and bool(value)


def _field(fields: tuple[Field, ...], name: str) -> Field:
    return next(one for one in fields if one.name == name)


def _members(field: Field) -> tuple[Field, ...]:
    return field.of if isinstance(field.of, tuple) else ()


def _maps(value: Any) -> list[Plain]:
    items = cast("list[Any]", value) if isinstance(value, list) else []
    return [item for item in items if isinstance(item, dict)]
