"""The state store tables that need only a ``Schema`` and no custom code.

They hold the ACL, legacy intention, CA and federation state records. The Raft commands
that write these tables use Consul's format and are applied in ``apply_acl_mesh.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, NoReturn, cast

from msgspec import Struct
from msgspec.structs import fields, replace

from pyconsul.acl.templates import SERVICE_TEMPLATE
from pyconsul.state.memdb.schema import (
    TRANSIENT_INDEX_PREFIX,
    Schema,
    plain_map,
    struct_reader,
)
from pyconsul.types.acl import (
    ACLAuthMethod,
    ACLBindingRule,
    ACLPolicy,
    ACLRole,
    ACLToken,
)
from pyconsul.types.gomsgpack import MsgpackError, Plain, from_plain, to_plain
from pyconsul.types.intentions import Intention
from pyconsul.types.mesh import (
    CAConfiguration,
    CAProviderState,
    CARoot,
    FederationState,
)

_IDENTIFYING_FIELDS: Final = frozenset(
    ("ID", "AccessorID", "SecretID", "Name", "AuthMethod", "ClusterID")
)


class _UndecodableRecord:
    """A placeholder for a stored ACL or CA record that cannot be decoded.

    Decoding fails if a field has an unexpected type. The placeholder exposes only the
    fields that are needed to replace or delete the record. Reading any other field
    raises the decoding error, so such a token or policy authorizes no request.
    """

    def __init__(self, kind: type[Struct], body: Plain, error: MsgpackError) -> None:
        self._message = str(error)
        self.local = bool(body.get("Local"))
        self.create_index = body.get("CreateIndex") or 0
        self.modify_index = body.get("ModifyIndex") or 0
        for field in fields(kind):
            if field.encode_name in _IDENTIFYING_FIELDS:
                setattr(self, field.name, str(body.get(field.encode_name) or ""))

    def __getattr__(self, name: str) -> NoReturn:
        raise MsgpackError(self._message)


def _record_schema[S: Struct](
    kind: type[S],
    name: str,
    number: int,
    key: Callable[[S], str],
    **indexes: Callable[[S], str],
) -> Schema[S]:
    """Return the schema of a table of ACL or CA records of the type ``kind``.

    ``name`` is the table's name, and ``number`` is the type code of its records in a
    snapshot. ``key`` is a function that returns a record's primary key. Each keyword
    argument defines a secondary index, as a function that returns the record's indexed
    value.
    """

    def read(body: Any) -> S:
        plain = plain_map(body)
        try:
            return from_plain(plain, kind)
        except MsgpackError as error:
            return cast(S, _UndecodableRecord(kind, plain, error))

    def as_values(value: Callable[[S], str]) -> Callable[[S], Iterable[str]]:
        return lambda record: (value(record),)

    return Schema(
        name=name,
        number=number,
        key=key,
        read=read,
        indexes={index: as_values(value) for index, value in indexes.items()},
        keep_verbatim=True,
        written_as_map=True,
    )


def _wire_map_schema(name: str, number: int, key: str = "") -> Schema[Plain]:
    """Return the schema of a table that stores its records as plain dicts.

    ``key`` is the field that holds the primary key. Without it, the table has a single
    record.
    """
    return Schema(
        name=name,
        number=number,
        key=lambda record: str((key and record.get(key)) or ""),
        read=plain_map,
        write=dict[str, Any],
        keep_verbatim=True,
    )


BY_LINK = "Link"
"""The index of tokens by pairs of ``policy``, ``role`` or ``service`` and its key."""
UNDECODABLE = "undecodable", ""
"""The value in that index of a token whose links are unknown."""


def _links(token: ACLToken) -> Iterable[tuple[str, str]]:
    if isinstance(token, _UndecodableRecord):
        return (UNDECODABLE,)
    links = {("service", one.service_name) for one in token.service_identities or ()}
    for policy in token.templated_policies or ():
        if policy.template_name == SERVICE_TEMPLATE:
            links.add(("service", policy.variable))
    links.update(("policy", link.id) for link in token.policies or ())
    links.update(("role", link.id) for link in token.roles or ())
    return links


_TOKENS = _record_schema(
    ACLToken,
    "acl-tokens",
    17,
    # Legacy (pre-1.4) tokens have only a secret ID.
    lambda token: token.accessor_id or token.secret_id,
    SecretID=lambda token: token.secret_id,
    AuthMethod=lambda token: token.auth_method,
)
TOKENS = replace(
    _TOKENS, indexes={**_TOKENS.indexes, BY_LINK: _links}, unwatched=(BY_LINK,)
)
POLICIES = _record_schema(
    ACLPolicy,
    "acl-policies",
    19,
    lambda record: record.id,
    Name=lambda record: record.name.lower(),
)
ROLES = _record_schema(
    ACLRole,
    "acl-roles",
    23,
    lambda record: record.id,
    Name=lambda record: record.name.lower(),
)
BINDING_RULES = _record_schema(
    ACLBindingRule,
    "acl-binding-rules",
    25,
    lambda rule: rule.id,
    AuthMethod=lambda rule: rule.auth_method,
)
AUTH_METHODS = _record_schema(
    ACLAuthMethod, "acl-auth-methods", 27, lambda method: method.name
)
CA_ROOTS = _record_schema(CARoot, "connect-ca-roots", 13, lambda root: root.id)
CA_PROVIDER_STATES = _record_schema(
    CAProviderState, "connect-ca-builtin", 14, lambda state: state.id
)
CA_CONFIG = _record_schema(
    CAConfiguration, TRANSIENT_INDEX_PREFIX + "connect-ca-config", 15, lambda _: ""
)
SYSTEM_METADATA = _wire_map_schema("system-metadata", 31, "Key")

INTENTIONS = Schema(
    name="connect-intentions",
    number=12,
    key=lambda intention: intention.id,
    read=struct_reader(Intention),
    keep_verbatim=True,
)
"""The schema of the table of legacy (pre-1.9) intentions.

Newer intentions are stored as config entries.
"""

FEDERATION_STATES = Schema(
    name="federation-states",
    number=30,
    key=lambda state: state.datacenter,
    read=lambda body: from_plain(plain_map(body).get("State") or {}, FederationState),
    write=lambda state: {
        "Datacenter": "",
        "Op": "upsert",
        "State": to_plain(state),
        "Token": "",
    },
    keep_verbatim=True,
)

SCHEMAS: tuple[Schema[Any], ...] = (
    TOKENS,
    POLICIES,
    ROLES,
    BINDING_RULES,
    AUTH_METHODS,
    _wire_map_schema(TRANSIENT_INDEX_PREFIX + "acl", 4, "ID"),
    _wire_map_schema(TRANSIENT_INDEX_PREFIX + "areas", 10, "ID"),
    _wire_map_schema("acl-token-bootstrap", 11),
    INTENTIONS,
    CA_ROOTS,
    CA_PROVIDER_STATES,
    CA_CONFIG,
    FEDERATION_STATES,
    SYSTEM_METADATA,
)
