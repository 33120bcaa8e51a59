"""The state store tables that need only a ``Schema`` and no custom code.

They hold the ACL, legacy intention, CA and federation state records. The Raft commands
that write these tables use Consul's format and are applied in ``apply_acl_mesh.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from pyconsul.state.memdb.schema import (
    TRANSIENT_INDEX_PREFIX,
    Schema,
    plain_map,
    struct_reader,
)
from pyconsul.types.gomsgpack import Plain, from_plain, to_plain
from pyconsul.types.intentions import Intention
from pyconsul.types.mesh import FederationState


def _wire_map_schema(
    name: str, number: int, *keys: str, indexes: Iterable[str] = ()
) -> Schema[Plain]:
    """Return the schema of a table that stores its records as plain dicts.

    Dicts preserve the unknown fields that later Consul versions add. ``name`` is the
    table's name, and ``number`` is the type code of its records in a snapshot.

    The remaining positional arguments (``keys``) are field names. A record's primary
    key is the value of the first of these fields that is not empty. Without such
    arguments, the table has a single record. ``indexes`` lists the fields that get a
    secondary index. An index on ``Name`` is case-insensitive.
    """

    def index_values(field: str) -> Callable[[Plain], Iterable[str]]:
        if field == "Name":
            return lambda record: (str(record.get(field) or "").lower(),)
        return lambda record: (str(record.get(field) or ""),)

    return Schema(
        name=name,
        number=number,
        key=lambda record: next((str(record[k]) for k in keys if record.get(k)), ""),
        read=plain_map,
        write=dict[str, Any],
        indexes={field: index_values(field) for field in indexes},
        keep_verbatim=True,
    )


# Legacy (pre-1.4) tokens have only a secret ID.
TOKENS = _wire_map_schema(
    "acl-tokens", 17, "AccessorID", "SecretID", indexes=("SecretID", "AuthMethod")
)
POLICIES = _wire_map_schema("acl-policies", 19, "ID", indexes=("Name",))
ROLES = _wire_map_schema("acl-roles", 23, "ID", indexes=("Name",))
BINDING_RULES = _wire_map_schema("acl-binding-rules", 25, "ID", indexes=("AuthMethod",))
AUTH_METHODS = _wire_map_schema("acl-auth-methods", 27, "Name")
CA_ROOTS = _wire_map_schema("connect-ca-roots", 13, "ID")
CA_PROVIDER_STATES = _wire_map_schema("connect-ca-builtin", 14, "ID")
CA_CONFIG = _wire_map_schema(TRANSIENT_INDEX_PREFIX + "connect-ca-config", 15)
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

NEWER_RECORD_TYPES = range(32, 44)
"""The record types of Consul 1.11 and later, which are stored but not interpreted."""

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
    *(
        _wire_map_schema(f"{TRANSIENT_INDEX_PREFIX}{number}", number)
        for number in NEWER_RECORD_TYPES
    ),
)
