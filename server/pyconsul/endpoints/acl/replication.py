"""Copies of the primary datacenter's policies, roles and global tokens.

Lists tell by a hash what has changed; only that is read. Local tokens, auth methods
and their rules belong to the datacenter where they were made, and are never copied.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol, TypeVar

from msgspec.structs import replace

from pyconsul.endpoints.acl.resolver import ANONYMOUS_ID
from pyconsul.endpoints.federation.replication import Ask
from pyconsul.state import commands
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
    TokenAnswer,
    TokenBatchAnswer,
)
from pyconsul.types.errors import ConsulError
from pyconsul.types.gomsgpack import Plain, raw_bytes, to_plain
from pyconsul.types.messages import DCSpecificRequest

R = TypeVar("R", ACLPolicy, ACLRole, ACLToken)
BATCH: Final = 200
"""Records that are read, and written, together: some milliseconds of work."""


class _Listed(Protocol):
    """A record of a list."""

    @property
    def hash(self) -> bytes:
        """Changes with what is in the record."""
        ...


@dataclass(frozen=True, slots=True)
class _Writer:
    """Commands for records of a kind; the fields are those of the two requests."""

    kind: Schema[Plain]
    records: str
    keys: str
    more: tuple[str, ...] = ()
    """Fields of the request that are true."""

    def changed(self, state: StateStore, theirs: dict[str, _Listed]) -> list[str]:
        """Return the keys of records that are not here, or not like this."""
        table = state.table(self.kind)
        held = {key: table.find(key) or {} for key in theirs}
        return [
            key
            for key, one in theirs.items()
            if not one.hash or raw_bytes(held[key].get("Hash")) != one.hash
        ]

    def deletions(self, state: StateStore, theirs: dict[str, _Listed]) -> list[bytes]:
        """Return what deletes the records that are gone there."""
        gone = [
            key
            for record in state.table(self.kind).all()
            if not record.get("Local") and (key := self.kind.key(record)) not in theirs
        ]
        return [
            commands.encode_plain(self.kind.number + 1, {self.keys: some})
            for some in _batches(gone)
        ]

    def write(self, records: Iterable[R]) -> bytes:
        """Return what writes some records."""
        plain = [to_plain(_by_id(one)) for one in records]
        more = dict.fromkeys(self.more, True)
        return commands.encode_plain(self.kind.number, {self.records: plain, **more})


def _batches(items: Sequence[Any]) -> Iterable[list[Any]]:
    return (list(items[at : at + BATCH]) for at in range(0, len(items), BATCH))


class PolicyReplicator:
    """``replication.Replicator``: policies."""

    name = "ACL policies"
    question = "ACL.PolicyList", DCSpecificRequest()
    _writer = _Writer(POLICIES, "Policies", "PolicyIDs")

    async def changes(
        self, state: StateStore, theirs: list[ACLPolicyListStub], ask: Ask
    ) -> Sequence[bytes]:
        """See ``Replicator``."""
        listed: dict[str, _Listed] = {one.id: one for one in theirs}
        changes = self._writer.deletions(state, listed)
        for ids in _batches(self._writer.changed(state, listed)):
            args = ACLPolicyBatchGetRequest(policy_ids=ids)
            changes.append(self._writer.write(await ask("ACL.PolicyBatchRead", args)))
        return changes


class RoleReplicator:
    """``replication.Replicator``: roles, which a list has whole."""

    name = "ACL roles"
    question = "ACL.RoleList", ACLRoleListRequest()
    _writer = _Writer(ROLES, "Roles", "RoleIDs", ("AllowMissingLinks",))

    async def changes(
        self, state: StateStore, theirs: list[ACLRole], ask: Ask
    ) -> Sequence[bytes]:
        """See ``Replicator``."""
        listed: dict[str, _Listed] = {one.id: one for one in theirs}
        changed = set(self._writer.changed(state, listed))
        changes = self._writer.deletions(state, listed)
        for some in _batches([one for one in theirs if one.id in changed]):
            changes.append(self._writer.write(some))
            await asyncio.sleep(0)
        return changes


class TokenReplicator:
    """``replication.Replicator``: global tokens, the anonymous one last.

    So its presence tells that all others are here (``all_are_here``).
    """

    name = "ACL tokens"
    question = "ACL.TokenList", ACLTokenListRequest(include_global=True)
    _writer = _Writer(
        TOKENS, "Tokens", "TokenIDs", ("AllowMissingLinks", "FromReplication")
    )

    async def changes(
        self, state: StateStore, theirs: list[ACLTokenListStub], ask: Ask
    ) -> Sequence[bytes]:
        """See ``Replicator``."""
        # Those of before 1.4 have no accessor: their secret is all they are known by.
        old = {one.secret_id for one in theirs if not one.accessor_id}
        listed: dict[str, _Listed] = {
            one.accessor_id or one.secret_id: one for one in theirs
        }
        changed = self._writer.changed(state, listed)
        changes = self._writer.deletions(state, listed)
        for secret in old.intersection(changed):
            changes.append(self._writer.write(await _old_token(secret, ask)))
        keys = [key for key in changed if key not in old]
        keys.sort(key=lambda key: key == ANONYMOUS_ID)
        for ids in _batches(keys):
            args = ACLTokenBatchGetRequest(accessor_ids=ids)
            answer: TokenBatchAnswer = await ask("ACL.TokenBatchRead", args)
            _check_secrets(redacted=answer.redacted)
            tokens = sorted(
                answer.tokens or (), key=lambda token: token.accessor_id == ANONYMOUS_ID
            )
            changes.append(self._writer.write(tokens))
            await asyncio.sleep(0)
        return changes


async def _old_token(secret: str, ask: Ask) -> list[ACLToken]:
    args = ACLTokenGetRequest(token_id=secret, token_id_type="secret")
    answer: TokenAnswer = await ask("ACL.TokenRead", args)
    _check_secrets(redacted=answer.redacted)
    return [] if answer.token is None else [answer.token]


def _check_secrets(*, redacted: bool) -> None:
    if redacted:
        raise ConsulError(
            "tokens came without their secrets: the replication token needs "
            'acl = "write"'
        )


def _by_id(record: R) -> R:
    """Return a record as it is stored: links have no names."""
    changes: dict[str, Any] = {}
    for field in ("policies", "roles"):
        if links := getattr(record, field, None):
            changes[field] = [replace(link, name="") for link in links]
    return replace(record, **changes)


def all_are_here(state: StateStore) -> bool:
    """Tell whether the global tokens have been copied once."""
    return state.table(TOKENS).find(ANONYMOUS_ID) is not None
