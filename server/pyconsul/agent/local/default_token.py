"""Move the registrations that were made with the default token to its successor.

A registration keeps its own token while that exists, and moves afterwards only if it
was also the default token. Every move needs a new token that can register it, because
operators also replace a strong default token with a weak one, and rely on the old one.

Two more kinds move only after the old token was deleted: those whose file does not
record the token's origin, and all of them if the successor can read less or more,
because proxies and alias checks also read with that token. Their files record the
pending move, so that it survives a restart. The first kind also moves when its token
can no longer register it, or has fallen behind a successor that used to read the same.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Container
from typing import Literal

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.rules import Level
from pyconsul.agent.local.persist import Persistence, StoredCheck, StoredService
from pyconsul.agent.local.state import LocalState
from pyconsul.calls.acl_cache import UnresolvedAuthorizer
from pyconsul.lib.futures import shield
from pyconsul.lib.operations import Operation
from pyconsul.types.errors import AclNotFoundError, ConsulError

_RETRY_MAX_S = 30.0
_POLL_S = 2.0
_LAST_CHARACTER = "\U0010ffff"
_Origin = Literal["default", "own", "both"] | None
"""Whose token a registration has, or ``None`` if its file does not record that."""
_KINDS = StoredService, StoredCheck
_User = tuple[type[StoredService | StoredCheck], str]
"""The kind and the ID of a registration."""


def with_origin(
    record: StoredService | StoredCheck, default: str
) -> StoredService | StoredCheck:
    """Give a new record the default token, or mark its token as its own."""
    if record.token:
        return replace(
            record, has_own_token=True, was_default_token=record.token == default
        )
    return replace(record, token=default, has_own_token=False) if default else record


class TokenOrigins:
    """The origin of the token of each registration from the API."""

    def __init__(self) -> None:
        self.by_user: dict[_User, _Origin] = {}
        self.earlier: set[str] = set()
        """The earlier default tokens whose registrations wait for the move."""
        self.had_same_reads: set[str] = set()
        """The earlier default tokens that could once read the same as a successor."""

    def note(self, *records: StoredService | StoredCheck) -> None:
        """Remember the origins of records that were registered or restored."""
        for record in records:
            if record.has_earlier_default or record.was_default_token:
                self.earlier.add(record.token)
            if record.had_same_reads:
                self.had_same_reads.add(record.token)
            origin = None if record.has_own_token is None else "default"
            if record.has_own_token:
                origin = "own" if record.was_default_token is False else "both"
            if isinstance(record, StoredService):
                self.by_user[StoredService, record.service.id] = origin
            else:
                self.by_user[StoredCheck, record.check.check_id] = origin


class DefaultTokenFollower:
    """Follows the default token, except for the IDs in ``from_files``."""

    def __init__(
        self,
        local: LocalState,
        store: Persistence,
        origins: TokenOrigins,
        from_files: Callable[[], tuple[Container[str], Container[str]]],
        resolve: Callable[[str], Authorizer | asyncio.Future[Authorizer]],
        on_change: Callable[[], None],
    ) -> None:
        self._local, self._store, self._from_files = local, store, from_files
        self._origins, self._resolve, self._on_change = origins, resolve, on_change
        self._token = ""
        self._earlier = origins.earlier
        self._saved: set[str] = set()
        """The earlier tokens whose pending move is in the files."""
        self._is_running = False
        self._changed = asyncio.Event()

    def use(self, token: str) -> bool:
        """Note the default token; return whether the caller must start ``run``."""
        if self._token not in ("", token) and self._users(self._token):
            self._earlier.add(self._token)
        self._token = token
        self._earlier.discard(token)
        self._origins.had_same_reads &= self._earlier
        self._saved.clear()
        self._changed.set()
        must_start = bool(self._earlier) and not self._is_running
        self._is_running |= must_start
        return must_start

    async def run(self) -> None:
        """Move the registrations as soon as the servers have resolved the token."""
        lookups = Operation("default-token", reveals="")
        try:
            while self._earlier and self._token:
                self._changed.clear()
                await lookups.retry(
                    self._follow, lambda failures: min(failures, _RETRY_MAX_S)
                )
                if self._earlier:
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(self._changed.wait(), _POLL_S)
        finally:
            self._is_running = False

    async def _follow(self) -> None:
        new = self._token
        self._earlier.discard(new)
        authz = await self._resolved(new)
        for old in [*self._earlier]:
            try:
                before = await self._resolved(old)
            except AclNotFoundError:
                before = None
            if not new or new != self._token:
                return
            users = self._users(old)
            due = users if before is None else self._users(old, origins=("default",))
            keeps_reads = before is None or _reads_all_of(authz, before)
            can_move = keeps_reads and (before is None or _reads_all_of(before, authz))
            if not users or (can_move and due == users):
                self._earlier.discard(old)
            if can_move:
                if old not in self._origins.had_same_reads:
                    self._origins.had_same_reads.add(old)
                    self._saved.discard(old)
                await self._move(due, old, new, authz)
            elif keeps_reads and old in self._origins.had_same_reads:
                await self._move(self._users(old, origins=(None,)), old, new, authz)
            if before is not None and keeps_reads:
                unknown = self._users(old, origins=(None,))
                denied = {u for u in unknown if not self._can_register(before, u)}
                await self._move(denied, old, new, authz)
            if old in self._earlier - self._saved:
                self._saved.add(old)
                await self._save(self._users(old), old, old)

    async def _resolved(self, token: str) -> Authorizer:
        result = self._resolve(token)
        if isinstance(result, asyncio.Future):
            result = await shield(result)
        if isinstance(result, UnresolvedAuthorizer):
            raise ConsulError("no server has resolved the default token")
        return result

    def _users(
        self, token: str, origins: Container[_Origin] = ("default", "both", None)
    ) -> set[_User]:
        ids, file_ids = self._local.users_of(token), self._from_files()
        return {
            (kind, key)
            for kind, keys, from_files in zip(_KINDS, ids, file_ids, strict=True)
            for key in keys
            if key not in from_files
            and self._origins.by_user.get((kind, key)) in origins
        }

    async def _move(
        self, users: set[_User], old: str, new: str, authz: Authorizer
    ) -> None:
        users = {user for user in users if self._can_register(authz, user)}
        if not users:
            return
        services, checks = ({key for of, key in users if of is kind} for kind in _KINDS)
        self._local.replace_token(services, checks, old, new)
        origins = self._origins.by_user
        origins.update({u: "default" for u in users if origins.get(u) == "both"})
        self._on_change()
        await self._save(users, old, new)

    async def _save(self, users: set[_User], old: str, new: str) -> None:
        same = old in self._origins.had_same_reads
        for kind, key in users:
            await self._store.replace_token(kind, key, old, new, had_same_reads=same)

    def _can_register(self, authz: Authorizer, user: _User) -> bool:
        kind, key = user
        if kind is StoredCheck:
            check = self._local.check(key)
            if check is None or not check.service_id:
                return authz.node_write(self._local.options.node)
            key = check.service_id
        service = self._local.service(key)
        if service is None:
            return False
        proxied = service.proxy_config.destination_service_name or service.service
        return authz.service_write(service.service) and authz.service_write(proxied)


def _reads_all_of(new: Authorizer, old: Authorizer) -> bool:
    """Return whether a proxy or an alias check would lose no data with ``new``."""
    if old is new:
        return True
    for resource in ("service", "node"):
        names = {r.name for one in (old, new) for r in one.rules_under(resource, "")}
        # The suffix stands for the longer names that a prefix rule matches.
        for name in (*(name + _LAST_CHARACTER for name in ("", *names)), *names):
            had, has = (one.decide(resource, name).level for one in (old, new))
            if has < Level.READ <= had:
                return False
    return new.mesh_read() >= old.mesh_read() and new.mesh_write() >= old.mesh_write()
