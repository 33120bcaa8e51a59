"""The kinds of records that a ``Schema`` alone describes.

Those of ACLs, intentions, the mesh's authority and federation are written by the
commands in ``apply_acl_mesh.py``, which are Consul's own.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from pyconsul.state.memdb.schema import IN_MEMORY, Schema, plain_map, reads
from pyconsul.types.gomsgpack import Plain, from_plain, to_plain
from pyconsul.types.intentions import Intention
from pyconsul.types.mesh import FederationState


def _kept(
    name: str, number: int, *keys: str, indexes: Iterable[str] = ()
) -> Schema[Plain]:
    """Declare records that stay the wire's maps, with all that later versions add.

    They are found by the first of ``keys`` that is not empty; without any there is
    one record. ``indexes`` are fields by which they are found, too; names in any case.
    """

    def found_by(field: str) -> Callable[[Plain], Iterable[str]]:
        if field == "Name":
            return lambda record: (str(record.get(field) or "").lower(),)
        return lambda record: (str(record.get(field) or ""),)

    return Schema(
        name=name,
        number=number,
        key=lambda record: next((str(record[k]) for k in keys if record.get(k)), ""),
        read=plain_map,
        write=dict[str, Any],
        indexes={field: found_by(field) for field in indexes},
        foreign=True,
    )


# Tokens of before 1.4 have a secret alone.
TOKENS = _kept(
    "acl-tokens", 17, "AccessorID", "SecretID", indexes=("SecretID", "AuthMethod")
)
POLICIES = _kept("acl-policies", 19, "ID", indexes=("Name",))
ROLES = _kept("acl-roles", 23, "ID", indexes=("Name",))
BINDING_RULES = _kept("acl-binding-rules", 25, "ID", indexes=("AuthMethod",))
AUTH_METHODS = _kept("acl-auth-methods", 27, "Name")
CA_ROOTS = _kept("connect-ca-roots", 13, "ID")
CA_PROVIDER_STATES = _kept("connect-ca-builtin", 14, "ID")
CA_CONFIG = _kept(IN_MEMORY + "connect-ca-config", 15)
SYSTEM_METADATA = _kept("system-metadata", 31, "Key")

INTENTIONS = Schema(
    name="connect-intentions",
    number=12,
    key=lambda intention: intention.id,
    read=reads(Intention),
    foreign=True,
)
"""Those of before 1.9; later ones are config entries."""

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
    foreign=True,
)

OF_LATER = range(32, 44)
"""Records of Consul 1.11 and later, none of which is read here."""

KINDS: tuple[Schema[Any], ...] = (
    TOKENS,
    POLICIES,
    ROLES,
    BINDING_RULES,
    AUTH_METHODS,
    _kept(IN_MEMORY + "acl", 4, "ID"),
    _kept(IN_MEMORY + "areas", 10, "ID"),
    _kept("acl-token-bootstrap", 11),
    INTENTIONS,
    CA_ROOTS,
    CA_PROVIDER_STATES,
    CA_CONFIG,
    FEDERATION_STATES,
    SYSTEM_METADATA,
    *(_kept(f"{IN_MEMORY}{number}", number) for number in OF_LATER),
)
