"""Renewal of the token with which the leader calls an external CA provider."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from pyconsul.endpoints.connect.ca_vault import (
    DeniedError,
    TokenNotRenewableError,
    Vault,
)
from pyconsul.lib.operations import RETRYABLE, Operation
from pyconsul.lib.tasks import wait_for_event
from pyconsul.state.store import StateStore
from pyconsul.state.tables.declared import CA_CONFIG
from pyconsul_client.backoff import backoff_delay

_log = logging.getLogger("server.connect")
RETRY_S, _RETRY_MAX_S = 1.0, 30.0
"""The initial and maximum seconds between retries of a failed token renewal.

The delays are short because an expired token cannot be renewed.
"""
_INTERVAL_MAX_S = 3600.0


class TokenRenewal:
    """Keeps the Vault token of the CA provider from expiring.

    The token is renewed after half of its TTL, and whenever the CA configuration
    changes. ``get_provider`` renews the token of a login, or logs in again.
    """

    def __init__(
        self, state: StateStore, get_provider: Callable[[], Awaitable[Vault | None]]
    ) -> None:
        self._state = state
        self._get_provider = get_provider
        self._changed = asyncio.Event()
        self._renewal = Operation(
            "ca-token-renewal",
            "failed to renew the CA provider token",
            log=_log,
            reveals="acl",
        )

    def fire(self) -> None:
        """Wake the renewal loop after a CA config change or a snapshot restore."""
        self._changed.set()

    async def run(self) -> None:
        """Renew the Vault token periodically until this task is cancelled."""
        while True:
            self._changed.clear()
            cells = self._state.table(CA_CONFIG).as_read(None).cells
            for cell in cells:
                cell.subscribe(self)
            try:
                wait_s = await self._renew()
                await wait_for_event(self._changed, min(wait_s, _INTERVAL_MAX_S))
            finally:
                for cell in cells:
                    cell.unsubscribe(self)

    async def _renew(self) -> float:
        """Renew the Vault token once and return the seconds until the next attempt."""
        try:
            provider = await self._get_provider()
            if provider is None:
                self._renewal.forget()
                return _INTERVAL_MAX_S
            wait_s = await asyncio.to_thread(provider.renew_token)
        except (*RETRYABLE, ValueError) as error:
            self._renewal.failed(error, is_final=isinstance(error, DeniedError))
            if isinstance(error, TokenNotRenewableError):
                return _INTERVAL_MAX_S
            return backoff_delay(self._renewal.failures, RETRY_S, _RETRY_MAX_S)
        self._renewal.succeeded()
        return max(wait_s, RETRY_S)
