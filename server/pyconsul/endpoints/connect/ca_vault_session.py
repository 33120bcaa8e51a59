"""The leader's login to Vault, and the delay after a rejected one."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Callable

from pyconsul.endpoints.connect.ca_vault import DeniedError, ForbiddenError, Vault
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.leader.datacenter_id import stored_value
from pyconsul.state import identity
from pyconsul.types.durations import SECOND
from pyconsul.types.gotime import time_text

RETRY_S, LOCKOUT_S = 30, 16 * 60
"""The seconds before a rejected login is repeated.

By default, Vault locks an AppRole out after five rejections, and resets that count
after 15 minutes without one. It never locks the other types out.
"""
_ATTEMPTS_SAME, _ATTEMPTS_CHANGED = 2, 4
_KEY = "pyconsul-vault-rejections"
"""The system metadata with the recent rejections, which the next leader needs too."""
_ROLES_MAX = 16


class VaultSession:
    """Shares one login among the leader's operations, for as long as it lasts.

    A secret ID can have a limited number of uses.
    """

    def __init__(self, server: Context) -> None:
        self._server = server
        self._lock = asyncio.Lock()
        self._latest: Vault | None = None
        self._login_at = 0

    async def authenticate(self, vault: Vault) -> None:
        """Give ``vault`` a token, unless it has a static one; raises ``ValueError``."""
        if vault.auth is None:
            return
        async with self._lock:
            if not await asyncio.to_thread(vault.reuse_login, self._latest):
                fields = await asyncio.to_thread(vault.auth.read)
                await self._log_in(vault, vault.auth.path, fields)
            self._latest = vault

    async def run[T](self, vault: Vault, operation: Callable[[], T]) -> T:
        """Authenticate ``vault``, and run one of its operations in a thread."""
        await self.authenticate(vault)
        try:
            return await asyncio.to_thread(operation)
        except ForbiddenError:
            # A token keeps its policies, so a corrected role needs a new login.
            if abs(self._server.clock.now_ns() // SECOND - self._login_at) > RETRY_S:
                self._latest = None
            raise

    async def _log_in(self, vault: Vault, path: str, fields: dict[str, str]) -> None:
        role = _digest([path, fields.get("role_id"), fields.get("role")])
        credential = _digest([vault.login_identity, fields])
        now = self._server.clock.now_ns() // SECOND
        stored: dict[str, tuple[int, int, str, str]]
        stored = json.loads(stored_value(self._server.state, _KEY) or "{}")
        recent = {key: row for key, row in stored.items() if row[0] + LOCKOUT_S > now}
        at, count, rejected, reason = recent.pop(role, (now, 0, "", ""))
        is_same = credential == rejected
        wait_s = RETRY_S if is_same else 0
        attempts = _ATTEMPTS_SAME if is_same else _ATTEMPTS_CHANGED
        if "role_id" in fields and count >= attempts:
            wait_s = LOCKOUT_S
        if abs(now - at) < wait_s:  # The clock can have been set back.
            until = time_text((at + wait_s) * SECOND)
            raise DeniedError(f"{reason}; the next login is not before {until}")
        try:
            await asyncio.to_thread(vault.log_in, fields)
        except DeniedError as error:
            now = self._server.clock.now_ns() // SECOND
            # Vault does not count a login from an address that the role excludes.
            count += "CIDR restrictions" not in str(error)
            await self._store(recent | {role: (now, count, credential, str(error))})
            raise
        self._login_at = now
        if role in stored:
            await self._store(recent)

    async def _store(self, rows: dict[str, tuple[int, int, str, str]]) -> None:
        value = json.dumps(dict([*rows.items()][-_ROLES_MAX:]))
        await self._server.log.propose(identity.set_command(_KEY, value))


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()
