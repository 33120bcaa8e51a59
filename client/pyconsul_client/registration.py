"""Keeps a service registered with the local agent while an application runs."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import anyio

from .advice import CLIENT_SETTINGS, advice_for
from .arguments import checked_path, duration
from .background import Background
from .errors import ApiError, ArgumentError, ClientError, TransportError

if TYPE_CHECKING:
    from types import TracebackType

    from .client import Client

_log = logging.getLogger("pyconsul_client")

INTERVAL_S = 5.0
"""The longest time between two checks that the agent still has the service."""
TIMEOUT_S = 5.0
RETRY_S = 0.25
DEREGISTER_AFTER = "10m"


class Registration:
    """A service that is registered during an ``async with`` block.

    Entering the block raises ClientError if the registration fails. Later errors are
    logged and retried.
    """

    def __init__(
        self, client: Client, definition: Mapping[str, Any], ttl: float | None
    ) -> None:
        # The agent ignores the case of field names.
        fields = {name.lower(): value for name, value in definition.items()}
        if not fields.get("name"):
            raise ArgumentError('the service definition needs a "Name"')
        if ttl is not None and ttl <= 0:
            raise ArgumentError("ttl must be a positive number of seconds, or None")
        self.id: str = fields.get("id") or fields["name"]
        """The ID of the service instance."""
        self.error: ClientError | None = None
        """The error of the last renewal, or ``None`` if it succeeded."""
        checked_path(f"/v1/agent/service/{self.id}")
        self._client = client
        self._definition = dict(definition)
        self._permission = f'service:write on "{fields["name"]}"'
        self._ttl = ttl
        self._check_id = f"service:{self.id}:heartbeat"
        self._token = ""
        self._background: Background | None = None

    async def __aenter__(self) -> Registration:
        if self._background is not None:
            raise RuntimeError("this Registration is already in use")
        await self._register_service()
        try:
            await self._register_heartbeat()
            background = Background()
            (await background.start()).start_soon(self._keep)
        except BaseException:
            await self._deregister()
            raise
        self._background = background
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        background, self._background = self._background, None
        assert background is not None, "__aexit__ without __aenter__"
        try:
            return await background.stop(error)
        finally:
            await self._deregister()

    async def _register_service(self) -> None:
        token = self._client.options.token
        await self._client.agent.register_service(self._definition)
        self._token = token

    async def _register_heartbeat(self) -> None:
        # Inside the definition, this check would renumber the application's checks.
        if self._ttl is not None:
            check = {
                "ID": self._check_id,
                "Name": "Application heartbeat",
                "ServiceID": self.id,
                "TTL": duration(self._ttl),
                "Status": "passing",
                "DeregisterCriticalServiceAfter": DEREGISTER_AFTER,
            }
            await self._client.agent.register_check(check)
            # A check that already existed can keep its old status.
            await self._client.agent.update_check(self._check_id, "passing")

    async def _is_current(self) -> bool:
        """Send a heartbeat; return whether the agent's registration is still valid."""
        agent = self._client.agent
        try:
            if self._ttl is None:
                await agent.service(self.id)
            else:
                await agent.update_check(self._check_id, "passing")
        except ApiError:
            return False  # The status for an unknown ID depends on Consul's version.
        # The agent updates the catalog with the token of the registration.
        return self._token == self._client.options.token

    async def _keep(self) -> None:
        interval = INTERVAL_S if self._ttl is None else min(self._ttl / 3, INTERVAL_S)
        while True:
            await anyio.sleep(interval)
            error: ClientError | None = _no_response()
            # A cancelled registration could take effect after the deregistration.
            with anyio.move_on_after(TIMEOUT_S, shield=True):
                try:
                    if not await self._is_current():
                        await self._register_service()
                        await self._register_heartbeat()
                        _log.info("registered the service %s again", self.id)
                    error = None
                except ClientError as failure:
                    error = failure
            if error is not None and str(error) != str(self.error):
                self._warn("renew the registration of", error)
            self.error = error

    async def _deregister(self) -> None:
        error: ClientError = _no_response()
        with anyio.move_on_after(TIMEOUT_S, shield=True):
            while error.retryable:
                try:
                    await self._client.agent.deregister_service(self.id)
                    return
                except ClientError as failure:
                    if "Unknown service" in str(failure):
                        return
                    error = failure
                await anyio.sleep(RETRY_S)
        self._warn("deregister", error)

    def _warn(self, action: str, error: ClientError) -> None:
        advice = advice_for(error, self._permission, CLIENT_SETTINGS)
        reason = f"{error}; {advice}" if advice else error
        _log.warning("cannot %s the service %s: %s", action, self.id, reason)


def _no_response() -> ClientError:
    return TransportError(f"no response within {TIMEOUT_S:g} s")
