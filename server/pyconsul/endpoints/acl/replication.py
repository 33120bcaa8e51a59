"""Replicate ACL policies, roles and global tokens from the primary datacenter.

The hashes in a listing show which records changed, and only those are fetched. Local
tokens, auth methods and binding rules belong to one datacenter and are never
replicated.

A link to a missing policy or role is ignored, and so are its deny rules. A record is
therefore written only after the records that it links to, and a policy or role is
deleted only after the copies that link to it are up to date.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any, Final, Protocol

import msgspec
from msgspec.structs import replace

from pyconsul.endpoints.acl.resolver import ANONYMOUS_ID
from pyconsul.endpoints.federation.replication import DeferredError, PrimaryCall
from pyconsul.state.apply_acl_mesh import acl_delete_command, acl_write_command
from pyconsul.state.memdb.schema import Schema
from pyconsul.state.store import StateStore
from pyconsul.state.tables.declared import POLICIES, ROLES, TOKENS
from pyconsul.types.acl import (
    ACLPolicy,
    ACLPolicyBatchGetRequest,
    ACLPolicyListStub,
    ACLRole,
    ACLRoleListRequest,
    ACLToken,
    ACLTokenBatchGetRequest,
    ACLTokenGetRequest,
    ACLTokenListRequest,
    ACLTokenListStub,
    TokenBatchResponse,
    TokenResponse,
)
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import DCSpecificRequest

BATCH: Final = 200
"""The number of ACL records per RPC read and per Raft write.

A batch of this size takes a few milliseconds.
"""


class _ListEntry(Protocol):
    """The summary of one ACL record, as listed by the primary datacenter."""

    @property
    def hash(self) -> bytes:
        """The content hash of the record."""
        ...


class _CommandBuilder[R: (ACLPolicy, ACLRole, ACLToken)](msgspec.Struct, frozen=True):
    """Builds the Raft commands that replicate one type of ACL record."""

    kind: Schema[R]
    more: tuple[str, ...] = ()
    """The names of the boolean fields that are set to true in the write command."""

    def changed(self, state: StateStore, remote: dict[str, _ListEntry]) -> list[str]:
        """Return the keys of the ACL records to copy from the primary datacenter.

        ``remote`` is the primary's list of records. A record must be copied if it is
        missing from the local ``state`` or differs from the local version.
        """
        table = state.table(self.kind)
        return [
            key for key, record in remote.items() if _differs(table.find(key), record)
        ]

    def removed(self, state: StateStore, remote: dict[str, _ListEntry]) -> list[str]:
        """Return the keys of the copies that ``remote``, the primary's list, lacks."""
        return [
            key
            for record in state.table(self.kind).all()
            if not getattr(record, "local", False)
            and (key := self.kind.key(record)) not in remote
        ]

    def delete(self, keys: Sequence[str]) -> list[bytes]:
        """Return the Raft commands that delete these ACL records."""
        return [acl_delete_command(self.kind, batch) for batch in _batches(keys)]

    def write(self, records: Iterable[R]) -> bytes:
        """Return the Raft command that stores these ACL records."""
        more = dict.fromkeys(self.more, True)
        return acl_write_command(self.kind, map(_without_link_names, records), **more)


def _differs(stored: _ListEntry | None, listed: _ListEntry) -> bool:
    if stored is None or not listed.hash or stored.hash != listed.hash:
        return True
    # An earlier release replicated the hash but dropped the templated policies.
    has_templates = bool(getattr(stored, "templated_policies", None))
    return bool(getattr(listed, "templated_policies", None)) and not has_templates


def _batches(items: Sequence[Any]) -> Iterable[list[Any]]:
    return (list(items[at : at + BATCH]) for at in range(0, len(items), BATCH))


def _has_link_targets(state: StateStore, record: ACLRole | ACLToken) -> bool:
    """Return whether the policies and roles of a primary's record are replicated."""
    roles = record.roles if isinstance(record, ACLToken) else None
    targets: list[tuple[Schema[Any], Any]] = [
        (POLICIES, record.policies),
        (ROLES, roles),
    ]
    return all(
        # The primary names every link whose target it has.
        not link.name or state.table(kind).find(link.id) is not None
        for kind, links in targets
        for link in links or ()
    )


def _linked_ids(state: StateStore, record: ACLRole | ACLToken) -> set[str]:
    ids = {link.id for link in record.policies or ()}
    if isinstance(record, ACLToken):
        for link in record.roles or ():
            if (role := state.table(ROLES).find(link.id)) is not None:
                ids |= {role.id, *_linked_ids(state, role)}
    return ids


async def _still_needed(
    state: StateStore, ids: set[str], ask: PrimaryCall, *, with_tokens: bool
) -> set[str]:
    """Return those of the policy or role IDs that an outdated copy links to."""
    needed: set[str] = set()
    if not ids:
        return needed
    sources: list[tuple[Schema[Any], str, tuple[str, Any]]] = [
        (ROLES, "id", RoleReplicator.list_call),
    ]
    if with_tokens:  # Otherwise, nothing uses or updates the stored global tokens.
        sources.append((TOKENS, "accessor_id", TokenReplicator.list_call))
    for kind, key, list_call in sources:
        hashes: dict[str, bytes] | None = None
        for batch in _batches(list(state.table(kind).all())):
            for record in batch:
                linked = ids & _linked_ids(state, record)
                if not linked or getattr(record, "local", False):
                    continue
                if hashes is None:
                    listed = await ask(*list_call)
                    hashes = {getattr(entry, key): entry.hash for entry in listed}
                if hashes.get(getattr(record, key)) not in (record.hash, b""):
                    needed |= linked
            await asyncio.sleep(0)
    return needed


async def _delete_unneeded[Named: (ACLPolicy, ACLRole)](
    writer: _CommandBuilder[Named],
    state: StateStore,
    remote: dict[str, _ListEntry],
    ask: PrimaryCall,
    *,
    with_tokens: bool,
) -> tuple[list[bytes], int]:
    """Return the commands that delete policies or roles, and how many must wait."""
    removed = set(writer.removed(state, remote))
    needed = await _still_needed(state, removed, ask, with_tokens=with_tokens)
    # A replacement can have the same name. Without a hash, a restore undoes the rename.
    renamed = [
        replace(record, name=f"deleted-{key}", hash=b"")
        for key in sorted(needed)
        if (record := state.table(writer.kind).find(key))
        and record.name != f"deleted-{key}"
    ]
    commands = writer.delete(sorted(removed - needed))
    return [*commands, *map(writer.write, _batches(renamed))], len(needed)


def _unless_deferred(commands: list[bytes], deferred: int) -> list[bytes]:
    if deferred:
        text = f"changes wait for the replication of linked ACL objects: {deferred}"
        raise DeferredError(text, commands)
    return commands


class PolicyReplicator(msgspec.Struct, frozen=True):
    """The ``Replicator`` for ACL policies."""

    replicates_tokens: bool = False
    name = "ACL policies"
    list_call = "ACL.PolicyList", DCSpecificRequest()
    _writer = _CommandBuilder(POLICIES)

    async def changes(
        self, state: StateStore, remote: list[ACLPolicyListStub], ask: PrimaryCall
    ) -> Sequence[bytes]:
        """Return the Raft commands that copy the primary datacenter's ACL policies.

        The commands make the policies in ``state`` match ``remote``, the primary's list
        of policy summaries. ``ask`` makes the RPC calls that fetch changed policies
        from the primary.
        """
        listed: dict[str, _ListEntry] = {record.id: record for record in remote}
        changes, deferred = await _delete_unneeded(
            self._writer, state, listed, ask, with_tokens=self.replicates_tokens
        )
        for ids in _batches(self._writer.changed(state, listed)):
            args = ACLPolicyBatchGetRequest(policy_ids=ids)
            changes.append(self._writer.write(await ask("ACL.PolicyBatchRead", args)))
        return _unless_deferred(changes, deferred)


class RoleReplicator(msgspec.Struct, frozen=True):
    """Replicates ACL roles from the primary datacenter.

    The primary's role list has the complete records, so no further request is needed.
    """

    replicates_tokens: bool = False
    name = "ACL roles"
    list_call = "ACL.RoleList", ACLRoleListRequest()
    _writer = _CommandBuilder(ROLES, ("AllowMissingLinks",))

    async def changes(
        self, state: StateStore, remote: list[ACLRole], ask: PrimaryCall
    ) -> Sequence[bytes]:
        """Return the Raft commands that copy the primary datacenter's ACL roles.

        The commands make the roles in ``state`` match ``remote``, the primary's list of
        roles.
        """
        listed: dict[str, _ListEntry] = {record.id: record for record in remote}
        changed = set(self._writer.changed(state, listed))
        changes, deferred = await _delete_unneeded(
            self._writer, state, listed, ask, with_tokens=self.replicates_tokens
        )
        roles, table = (
            [role for role in remote if role.id in changed],
            state.table(ROLES),
        )
        # A role that loses a policy waits for outdated tokens, as a deleted role does.
        reduced = {
            role.id
            for role in roles
            if (stored := table.find(role.id))
            and _linked_ids(state, stored) - _linked_ids(state, role)
        }
        needed = await _still_needed(
            state, reduced, ask, with_tokens=self.replicates_tokens
        )
        for batch in _batches(roles):
            ready: list[ACLRole] = []
            for role in batch:
                if role.id not in needed and _has_link_targets(state, role):
                    ready.append(role)
                    continue
                deferred += 1
                if (stored := table.find(role.id)) and stored.name != role.name:
                    # Another role can have taken the old name.
                    ready.append(replace(stored, name=role.name, hash=b""))
            if ready:
                changes.append(self._writer.write(ready))
            await asyncio.sleep(0)
        return _unless_deferred(changes, deferred)


class TokenReplicator:
    """The ``Replicator`` for global ACL tokens.

    The anonymous token is written last, so its presence shows that the initial
    replication is complete (see ``tokens_are_replicated``).
    """

    name = "ACL tokens"
    list_call = "ACL.TokenList", ACLTokenListRequest(include_global=True)
    _writer = _CommandBuilder(TOKENS, ("AllowMissingLinks", "FromReplication"))

    async def changes(
        self, state: StateStore, remote: list[ACLTokenListStub], ask: PrimaryCall
    ) -> Sequence[bytes]:
        """Return the Raft commands that copy the primary datacenter's global ACL
        tokens.

        The commands make the global tokens in ``state`` match ``remote``, the primary's
        list of token summaries. ``ask`` makes the RPC calls that fetch changed tokens
        from the primary.
        """
        # Legacy (pre-1.4) tokens have no accessor ID and are keyed by their secret.
        old = {record.secret_id for record in remote if not record.accessor_id}
        listed: dict[str, _ListEntry] = {
            record.accessor_id or record.secret_id: record for record in remote
        }
        changed = self._writer.changed(state, listed)
        changes, deferred = self._writer.delete(self._writer.removed(state, listed)), 0
        for secret in old.intersection(changed):
            changes.append(self._writer.write(await _fetch_legacy_token(secret, ask)))
        keys = [key for key in changed if key not in old]
        keys.sort(key=lambda key: key == ANONYMOUS_ID)
        for ids in _batches(keys):
            args = ACLTokenBatchGetRequest(accessor_ids=ids)
            response: TokenBatchResponse = await ask("ACL.TokenBatchRead", args)
            _check_secrets(redacted=response.redacted)
            tokens = sorted(
                response.tokens or (),
                key=lambda token: token.accessor_id == ANONYMOUS_ID,
            )
            ready = [token for token in tokens if _has_link_targets(state, token)]
            deferred += len(tokens) - len(ready)
            if deferred and not tokens_are_replicated(state):
                ready = [token for token in ready if token.accessor_id != ANONYMOUS_ID]
            if ready:
                changes.append(self._writer.write(ready))
            await asyncio.sleep(0)
        return _unless_deferred(changes, deferred)


async def _fetch_legacy_token(secret: str, ask: PrimaryCall) -> list[ACLToken]:
    args = ACLTokenGetRequest(token_id=secret, token_id_type="secret")
    response: TokenResponse = await ask("ACL.TokenRead", args)
    _check_secrets(redacted=response.redacted)
    return [] if response.token is None else [response.token]


def _check_secrets(*, redacted: bool) -> None:
    if redacted:
        raise ConsulError(
            "the primary datacenter returned tokens without their secrets: the "
            'replication token needs acl = "write"'
        )


def _without_link_names[R: (ACLPolicy, ACLRole, ACLToken)](record: R) -> R:
    """Return a copy of an ACL record whose policy and role links have only IDs.

    This is the form in which the state store keeps the record.
    """
    changes: dict[str, Any] = {}
    for field in ("policies", "roles"):
        if links := getattr(record, field, None):
            changes[field] = [replace(link, name="") for link in links]
    return replace(record, **changes)


def tokens_are_replicated(state: StateStore) -> bool:
    """Return whether the initial replication of global tokens is complete."""
    return state.table(TOKENS).find(ANONYMOUS_ID) is not None
