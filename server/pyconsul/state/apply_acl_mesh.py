"""Apply the Raft commands for ACLs, intentions, the CA and federation states.

Both pyconsul and Consul leaders write them. Records are stored as Consul stores
them, so either can restore the other's snapshots.
Structures: ``rpc-schema.json``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import cast

from pyconsul.state.memdb.schema import Schema, maps, plain_map
from pyconsul.state.tables.all import Tables
from pyconsul.state.tables.declared import (
    AUTH_METHODS,
    BINDING_RULES,
    CA_CONFIG,
    CA_PROVIDER_STATES,
    CA_ROOTS,
    FEDERATION_STATES,
    SYSTEM_METADATA,
    TOKENS,
)
from pyconsul.state.tables.intentions import change_intention
from pyconsul.types.errors import CommandError, UnknownCommandError
from pyconsul.types.gomsgpack import Plain

Apply = Callable[[Tables, int, Plain], object]
"""Applies the command of an index; raises ``CommandError`` when it may not be."""

KEEP_GLOBAL_TOKENS = "KeepGlobalTokens"
"""In the deletion of an auth method: its name may be that of one in the primary
datacenter, whose tokens are copied here. Consul's servers do not know the field."""
BOOTSTRAP = "acl-token-bootstrap"
"""The index of the first management token."""
SERIAL = "connect-ca-builtin-serial"
"""The last serial number of a certificate; it stands among the indexes."""
_MODIFIED = "ModifyIndex"

# By type byte of the command that writes them, which is that of the records; the
# next number deletes them. The fields are those of the two requests.
_BATCHES = {
    17: ("Tokens", "TokenIDs"),
    19: ("Policies", "PolicyIDs"),
    23: ("Roles", "RoleIDs"),
    25: ("BindingRules", "BindingRuleIDs"),
    27: ("AuthMethods", "AuthMethodNames"),
}


def _held(tables: Tables, kind: Schema[Plain], record: Plain) -> Plain:
    """Return the record that stands under the key of this one."""
    return tables.declared[kind.number].find(kind.key(record)) or {}


def _write(
    tables: Tables,
    index: int,
    kind: Schema[Plain],
    record: Plain,
    held: Plain | None = None,
    modified: int = 0,
) -> None:
    """Put a record that stays the wire's map, with its dates; ``held`` was before."""
    created = (held or _held(tables, kind, record)).get("CreateIndex") or index
    dated = record | {"CreateIndex": created, "ModifyIndex": modified or index}
    tables.declared[kind.number].put(index, dict(sorted(dated.items())))


def _is_stale(held: Plain, record: Plain) -> bool:
    """Tell whether what is held is newer than what the writer knew, or gone."""
    known = record.get(_MODIFIED, 0)
    return held.get(_MODIFIED, 0) > known or bool(known and not held)


# -- ACLs


def _set_batch(number: int, field: str) -> Apply:
    def apply(tables: Tables, index: int, body: Plain) -> object:
        table = tables.declared[number]
        kind = table.schema
        for record in maps(body.get(field)):
            held = _held(tables, kind, record)
            secret = record.get("SecretID") if kind is TOKENS else None
            checks = bool(body.get("CAS"))
            if secret and not held:
                # One of before 1.4 stands under its secret until it has an accessor.
                old: Plain = table.find(secret) or {}
                held, checks = old, checks and bool(not old or record.get(_MODIFIED))
            if checks and _is_stale(held, record):
                continue
            if secret and record.get("AccessorID"):
                table.delete(index, secret)
            _write(tables, index, kind, record, held)
        return True

    return apply


def _delete_batch(number: int, field: str) -> Apply:
    def apply(tables: Tables, index: int, body: Plain) -> object:
        for key in cast("list[str]", body.get(field) or ()):
            tables.declared[number].delete(index, key)
            if number == AUTH_METHODS.number:
                keep = bool(body.get(KEEP_GLOBAL_TOKENS))
                _delete_of_method(tables, index, key, keep_global=keep)
        return True

    return apply


def _delete_of_method(
    tables: Tables, index: int, method: str, *, keep_global: bool
) -> None:
    """Delete the tokens that came by an auth method, and its rules."""
    for kind in (TOKENS, BINDING_RULES):
        table = tables.declared[kind.number]
        for record in table.where("AuthMethod", method):
            if kind is BINDING_RULES or record.get("Local") or not keep_global:
                table.delete(index, kind.key(record))


def _bootstrap(tables: Tables, index: int, body: Plain) -> object:
    """Write the first management token, or a further one after a reset."""
    last = tables.journal.indexes.get(BOOTSTRAP, 0)
    if last and body.get("ResetIndex") != last:
        raise CommandError(f"ACL bootstrap no longer allowed (reset index: {last})")
    _write(tables, index, TOKENS, plain_map(body.get("Token")))
    tables.journal.bump(BOOTSTRAP, index)
    return True


def _old_acl(tables: Tables, index: int, body: Plain) -> object:
    """Write a token in the form of before 1.4, which has rules of its own."""
    acl, op = plain_map(body.get("ACL")), body.get("Op")
    secret, tokens = acl.get("ID") or "", tables.declared[TOKENS.number]
    found = tokens.where("SecretID", secret)
    held: Plain = found[0] if found else {}
    if op == "delete":
        tokens.delete(index, TOKENS.key(held))
    elif op in ("set", "force-set"):
        token = {
            "AccessorID": held.get("AccessorID") or "",
            "Description": acl.get("Name") or "",
            "Rules": acl.get("Rules") or "",
            "SecretID": secret,
            "Type": acl.get("Type") or "",
        }
        _write(tables, index, TOKENS, token)
    else:
        raise UnknownCommandError(f"ACL operation {op!r}")
    return secret


# -- the mesh's authority


def _authority(tables: Tables, index: int, body: Plain) -> object:
    op = body.get("Op")
    states = tables.declared[CA_PROVIDER_STATES.number]
    if op in ("set-roots", "set-config", "set-roots-config"):
        return _set_authority(tables, index, body, str(op))
    if op == "set-provider-state":
        state = plain_map(body.get("ProviderState"))
        _write(tables, index, CA_PROVIDER_STATES, state)
    elif op == "delete-provider-state":
        state = plain_map(body.get("ProviderState"))
        states.delete(index, CA_PROVIDER_STATES.key(state))
    elif op == "increment-provider-serial":
        # Observed in Consul 1.7.3: the first follows the index of the provider's table.
        indexes = tables.journal.indexes
        serial = 1 + (indexes.get(SERIAL) or indexes.get(CA_PROVIDER_STATES.name, 0))
        tables.journal.set_index(SERIAL, serial)
        return serial
    else:
        raise UnknownCommandError(f"ConnectCA operation {op!r}")
    return True


def _set_authority(tables: Tables, index: int, body: Plain, op: str) -> bool:
    """Replace roots, configuration or both, unless they have changed meanwhile.

    Roots are first, and stay when the configuration is refused (Consul 1.7.3).
    """
    if op != "set-config":
        if tables.journal.indexes.get(CA_ROOTS.name, 0) != body.get("Index", 0):
            return False
        roots = tables.declared[CA_ROOTS.number]
        given = {CA_ROOTS.key(root): root for root in maps(body.get("Roots"))}
        for key in roots.rows.keys() - given.keys():
            roots.delete(index, key)
        for root in given.values():
            _write(tables, index, CA_ROOTS, root)
    if op != "set-roots":
        config = plain_map(body.get("Config") or {})
        held = _held(tables, CA_CONFIG, config)
        known = config.get("ModifyIndex")
        if known and known != held.get("ModifyIndex", 0):
            return False
        cluster = config.get("ClusterID") or held.get("ClusterID", "")
        # Together with roots it counts as written one later (Consul 1.7.3): whoever
        # changes it next names that number, and all servers must agree.
        modified = index + (op == "set-roots-config")
        config |= {"ClusterID": cluster}
        _write(tables, index, CA_CONFIG, config, modified=modified)
    return True


def _leaf(tables: Tables, index: int, body: Plain) -> object:
    """Give a certificate its index; nothing is kept of it."""
    return index


def _intention(tables: Tables, index: int, body: Plain) -> object:
    return change_intention(tables.config, tables.intentions, index, body)


# -- federation and metadata


def _federation_state(tables: Tables, index: int, body: Plain) -> object:
    table = tables.declared[FEDERATION_STATES.number]
    state = FEDERATION_STATES.read(body)
    op = body.get("Op")
    if op == "delete":
        table.delete(index, state.datacenter)
    elif op == "upsert":
        table.put(index, state)
    else:
        raise UnknownCommandError(f"FederationState operation {op!r}")
    return True


def _metadata(tables: Tables, index: int, body: Plain) -> object:
    entry, op = plain_map(body.get("Entry")), body.get("Op")
    if op == "delete":
        tables.declared[SYSTEM_METADATA.number].delete(index, entry.get("Key"))
    elif op == "upsert":
        _write(tables, index, SYSTEM_METADATA, entry)
    else:
        raise UnknownCommandError(f"SystemMetadata operation {op!r}")
    return True


def _batches() -> Iterable[tuple[int, Apply]]:
    for number, (records, keys) in _BATCHES.items():
        yield number, _set_batch(number, records)
        yield number + 1, _delete_batch(number, keys)


COMMANDS: dict[int, Apply] = {
    4: _old_acl,
    11: _bootstrap,
    12: _intention,
    13: _authority,
    21: _leaf,
    30: _federation_state,
    31: _metadata,
    **dict(_batches()),
}
"""What applies a command, by its type byte."""
