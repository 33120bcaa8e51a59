"""Apply the Raft commands for ACLs, intentions, the CA and federation states.

Both pyconsul and Consul leaders write these commands. The records are stored in
Consul's format, so either program can restore the other's snapshots.
``rpc-schema.json`` describes the structures of the commands and records.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, Protocol, cast

from msgspec import Struct
from msgspec.structs import replace

from pyconsul.state.commands import ACL_BOOTSTRAP, encode_plain
from pyconsul.state.memdb.schema import Schema, Table, maps, plain_map
from pyconsul.state.tables.all import Tables
from pyconsul.state.tables.declared import (
    AUTH_METHODS,
    BINDING_RULES,
    CA_CONFIG,
    CA_PROVIDER_STATES,
    CA_ROOTS,
    FEDERATION_STATES,
    POLICIES,
    ROLES,
    SYSTEM_METADATA,
    TOKENS,
)
from pyconsul.types.acl import ACLToken
from pyconsul.types.errors import CommandError, UnknownCommandError
from pyconsul.types.gomsgpack import Plain, to_plain
from pyconsul.types.mesh import CAConfiguration, CARoot

Apply = Callable[[Tables, int, Plain], object]
"""A function that applies one Raft command to the tables at a given Raft index.

It raises ``CommandError`` to reject the command.
"""

KEEP_GLOBAL_TOKENS = "KeepGlobalTokens"
"""The field of the auth method deletion command that preserves global tokens.

The primary datacenter may have an auth method of the same name, whose tokens are
replicated to this datacenter. Consul's servers do not support the field.
"""
BOOTSTRAP = "acl-token-bootstrap"
"""The name under which the Raft index of the last ACL bootstrap is stored."""
SERIAL = "connect-ca-builtin-serial"
"""The name under which the CA's last certificate serial number is stored.

The number is kept among the tables' Raft indexes.
"""
_MODIFIED = "ModifyIndex"


class _Indexed(Protocol):
    @property
    def create_index(self) -> int: ...
    @property
    def modify_index(self) -> int: ...


class _BatchFields(NamedTuple):
    """The field names in the Raft commands that write or delete one type of ACL record.

    For tokens, ``records`` is ``Tokens`` and ``keys`` is ``TokenIDs``.
    """

    records: str
    keys: str


# A record's type byte is also the type byte of its write command. The next type byte is
# the delete command.
_BATCHES = {
    TOKENS.number: _BatchFields("Tokens", "TokenIDs"),
    POLICIES.number: _BatchFields("Policies", "PolicyIDs"),
    ROLES.number: _BatchFields("Roles", "RoleIDs"),
    BINDING_RULES.number: _BatchFields("BindingRules", "BindingRuleIDs"),
    AUTH_METHODS.number: _BatchFields("AuthMethods", "AuthMethodNames"),
}


def acl_write_command[S: Struct](
    kind: Schema[S], records: Iterable[S], **flags: bool
) -> bytes:
    """Encode the Raft command that stores ACL records; ``flags`` are extra fields."""
    plain = [to_plain(record) for record in records]
    return encode_plain(kind.number, {_BATCHES[kind.number].records: plain, **flags})


def acl_delete_command[S: Struct](
    kind: Schema[S], keys: Iterable[str], **flags: bool
) -> bytes:
    """Encode the Raft command that deletes the ACL records with these keys."""
    body = {_BATCHES[kind.number].keys: list(keys), **flags}
    return encode_plain(kind.number + 1, body)


def _table[T](tables: Tables, kind: Schema[T]) -> Table[T]:
    return tables.declared[kind.number]


def _stored[T](tables: Tables, kind: Schema[T], body: Plain) -> T | None:
    """Return the stored record with the same key as the msgpack map ``body``."""
    return _table(tables, kind).find(kind.key(kind.read(body)))


def _write[R: _Indexed](
    tables: Tables,
    index: int,
    kind: Schema[R],
    body: Plain,
    stored: R | None = None,
    modified: int = 0,
) -> None:
    """Store the record that the msgpack map ``body`` encodes.

    ``index`` is the Raft index of the write. It becomes the record's ``ModifyIndex``,
    unless a non-zero ``modified`` overrides it. A new record also gets ``index`` as its
    ``CreateIndex``. ``stored`` is the record's previous version, which the caller can
    pass to save a lookup.
    """
    stored = stored or _stored(tables, kind, body)
    created = (stored.create_index if stored else 0) or index
    _table(tables, kind).put_map(index, _dated(body, created, modified or index))


def _dated(body: Plain, created: int, modified: int) -> Plain:
    return dict(sorted((body | {"CreateIndex": created, _MODIFIED: modified}).items()))


def _is_stale(stored: _Indexed | None, body: Plain) -> bool:
    """Return whether a check-and-set write of the record ``body`` must fail.

    ``stored`` is the current version of the record, or ``None`` if there is none. The
    write must fail if the record was modified or deleted after the ``ModifyIndex`` in
    ``body``.
    """
    known = body.get(_MODIFIED, 0)
    return (stored.modify_index if stored else 0) > known or bool(known and not stored)


# -- ACLs


def _set_batch(number: int, field: str) -> Apply:
    def apply(tables: Tables, index: int, body: Plain) -> object:
        table = tables.declared[number]
        kind = table.schema
        for record in maps(body.get(field)):
            stored = _stored(tables, kind, record)
            secret = record.get("SecretID") if kind is TOKENS else None
            is_cas = bool(body.get("CAS"))
            if secret and not stored:
                # A legacy token is keyed by its secret until it has an accessor ID.
                stored = table.find(secret)
                is_cas = is_cas and bool(not stored or record.get(_MODIFIED))
            if is_cas and _is_stale(stored, record):
                continue
            if tables.journal.as_consul and not body.get("AllowMissingLinks"):
                _check_links(tables, record)
            if secret and record.get("AccessorID"):
                table.delete(index, secret)
            _write(tables, index, kind, record, stored)
        return True

    return apply


def _check_links(tables: Tables, record: Plain) -> None:
    """Reject a role or token that links to a missing record, as Consul does."""
    for field, kind, noun in ("Policies", POLICIES, "policy"), ("Roles", ROLES, "role"):
        for link in maps(record.get(field)):
            if tables.declared[kind.number].find(link.get("ID")) is None:
                raise CommandError(f"No such {noun} with ID: {link.get('ID')}")


def _delete_batch(number: int, field: str) -> Apply:
    """Return the function that deletes ACL records, and counts those that existed."""

    def apply(tables: Tables, index: int, body: Plain) -> object:
        table, as_consul = tables.declared[number], tables.journal.as_consul
        found = 0
        for given in cast("list[str]", body.get(field) or ()):
            key = _stored_spelling(table, given) if as_consul else given
            found += table.find(key) is not None
            table.delete(index, key)
            if number == AUTH_METHODS.number:
                keep = bool(body.get(KEEP_GLOBAL_TOKENS))
                _delete_method_records(tables, index, key, keep_global=keep)
        return found

    return apply


def _stored_spelling(table: Table[Any], key: str) -> str:
    """Return the key that Consul would delete, since it ignores case."""
    if table.schema is AUTH_METHODS:
        others = sorted(name for name in table.rows if name.lower() == key.lower())
    else:
        others = [key.lower(), key.upper()]
    return next((one for one in (key, *others) if table.find(one) is not None), key)


def _delete_method_records(
    tables: Tables, index: int, method: str, *, keep_global: bool
) -> None:
    """Delete an auth method's binding rules and the tokens that it issued.

    If ``keep_global`` is true, global tokens are kept and only local tokens are
    deleted.
    """
    tokens, rules = _table(tables, TOKENS), _table(tables, BINDING_RULES)
    for token in tokens.where("AuthMethod", method):
        if token.local or not keep_global:
            tokens.delete(index, TOKENS.key(token))
    for rule in rules.where("AuthMethod", method):
        rules.delete(index, rule.id)


def _bootstrap(tables: Tables, index: int, body: Plain) -> object:
    """Apply the Raft command that stores the ACL bootstrap token.

    If ACLs are already bootstrapped, raise ``CommandError`` unless the command's
    ``ResetIndex`` equals the Raft index of the previous bootstrap.
    """
    last = tables.journal.indexes.get(BOOTSTRAP, 0)
    if last and body.get("ResetIndex") != last:
        raise CommandError(f"ACL bootstrap no longer allowed (reset index: {last})")
    if tables.journal.as_consul:
        _check_links(tables, plain_map(body.get("Token")))
    _write(tables, index, TOKENS, plain_map(body.get("Token")))
    tables.journal.bump(BOOTSTRAP, index)
    return True


def _legacy_acl(tables: Tables, index: int, body: Plain) -> object:
    """Apply a command for a legacy (pre-1.4) token, which embeds its rules."""
    acl, op = plain_map(body.get("ACL")), body.get("Op")
    secret, tokens = acl.get("ID") or "", _table(tables, TOKENS)
    stored = next(iter(tokens.where("SecretID", secret)), ACLToken())
    if op == "delete":
        tokens.delete(index, TOKENS.key(stored))
    elif op in ("set", "force-set"):
        token = {
            "AccessorID": stored.accessor_id,
            "Description": acl.get("Name") or "",
            "Rules": acl.get("Rules") or "",
            "SecretID": secret,
            "Type": acl.get("Type") or "",
        }
        _write(tables, index, TOKENS, token)
    else:
        raise UnknownCommandError(f"ACL operation {op!r}")
    return secret


# -- the Connect CA


def _connect_ca(tables: Tables, index: int, body: Plain) -> object:
    op = body.get("Op")
    states = tables.declared[CA_PROVIDER_STATES.number]
    if op in ("set-roots", "set-config", "set-roots-config"):
        return _set_ca(tables, index, body, str(op))
    if op == "set-provider-state":
        _write(tables, index, CA_PROVIDER_STATES, plain_map(body.get("ProviderState")))
    elif op == "delete-provider-state":
        state = plain_map(body.get("ProviderState"))
        states.delete(index, CA_PROVIDER_STATES.read(state).id)
    elif op == "increment-provider-serial":
        # As observed in Consul 1.7.3, serials start after the provider table's index.
        indexes = tables.journal.indexes
        serial = 1 + (indexes.get(SERIAL) or indexes.get(CA_PROVIDER_STATES.name, 0))
        tables.journal.set_index(SERIAL, serial)
        return serial
    else:
        raise UnknownCommandError(f"ConnectCA operation {op!r}")
    return True


def _set_ca(tables: Tables, index: int, body: Plain, op: str) -> bool:
    """Apply a Raft command that writes the CA roots, the CA configuration or both.

    ``op`` is ``set-roots``, ``set-config`` or ``set-roots-config``. Both writes use
    check-and-set, and the result is ``False`` if an expected Raft index does not match.
    As in Consul 1.7.3, the roots are written first, and they stay written even if the
    configuration's check-and-set then fails.
    """
    current = _table(tables, CA_CONFIG).find("") or CAConfiguration()
    accepted = config_indexes(current, _table(tables, CA_ROOTS).all())
    if op != "set-config":
        if tables.journal.indexes.get(CA_ROOTS.name, 0) != body.get("Index", 0):
            return False
        roots = tables.declared[CA_ROOTS.number]
        given = {CA_ROOTS.read(root).id: root for root in maps(body.get("Roots"))}
        for key in roots.rows.keys() - given.keys():
            roots.delete(index, key)
        for root in given.values():
            _write(tables, index, CA_ROOTS, root)
    if op != "set-roots":
        config = plain_map(body.get("Config") or {})
        known = config.get("ModifyIndex")
        if known and known not in accepted:
            return False
        cluster = config.get("ClusterID") or current.cluster_id
        modified = index + (op == "set-roots-config")
        config |= {"ClusterID": cluster}
        _write(tables, index, CA_CONFIG, config, modified=modified)
    return True


def config_indexes(config: CAConfiguration, roots: Iterable[CARoot]) -> set[int]:
    """Return the values that servers can have as the CA configuration's modify index.

    If one command writes the roots and the configuration, Consul 1.20 stores its index,
    but Consul 1.7 and pyconsul store that index plus 1. The commands are identical.
    """
    index = config.modify_index
    if any(index - 1 in (root.create_index, root.modify_index) for root in roots):
        return {index - 1, index}
    return {index}


def _leaf(tables: Tables, index: int, body: Plain) -> object:
    """Return the Raft index for a new leaf certificate, which is not stored."""
    return index


def _intention(tables: Tables, index: int, body: Plain) -> object:
    if body.get("Op") == "delete-all":  # Consul's migration to config entries ends so.
        marker = {"Key": "intention-format", "Value": "config-entry"}
        _metadata(tables, index, {"Op": "upsert", "Entry": marker})
    return tables.change_intention(index, body)


# -- federation and metadata


def _federation_state(tables: Tables, index: int, body: Plain) -> object:
    table = tables.declared[FEDERATION_STATES.number]
    state = FEDERATION_STATES.read(body)
    op = body.get("Op")
    if op == "delete":
        table.delete(index, state.datacenter)
    elif op == "upsert":
        # Consul fills in the index, but pyconsul 0.1 and 0.2 did not.
        origin = tables.virtual_ips
        fills_in = origin.follows_consul or not origin.is_old_log
        if fills_in and not state.primary_modify_index:
            state = replace(state, primary_modify_index=index)
        table.put(index, state)
    else:
        raise UnknownCommandError(f"FederationState operation {op!r}")
    return True


def _metadata(tables: Tables, index: int, body: Plain) -> object:
    entry, op = plain_map(body.get("Entry")), body.get("Op")
    table = _table(tables, SYSTEM_METADATA)
    if op == "delete":
        table.delete(index, entry.get("Key"))
    elif op == "upsert":
        stored = _stored(tables, SYSTEM_METADATA, entry) or {}
        table.put(index, _dated(entry, stored.get("CreateIndex") or index, index))
    else:
        raise UnknownCommandError(f"SystemMetadata operation {op!r}")
    return True


def _batches() -> Iterable[tuple[int, Apply]]:
    for number, (records, keys) in _BATCHES.items():
        yield number, _set_batch(number, records)
        yield number + 1, _delete_batch(number, keys)


COMMANDS: dict[int, Apply] = {
    4: _legacy_acl,
    ACL_BOOTSTRAP: _bootstrap,
    12: _intention,
    13: _connect_ca,
    21: _leaf,
    30: _federation_state,
    31: _metadata,
    **dict(_batches()),
}
"""Maps the type byte of each Raft command to the function that applies it."""
