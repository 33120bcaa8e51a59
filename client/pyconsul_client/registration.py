"""Keeps a service registered with the local agent while an application runs."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import anyio
import anyio.lowlevel
import msgspec

from .advice import CLIENT_SETTINGS, advice_for
from .arguments import checked_path, duration, seconds
from .background import Background
from .caller import encode
from .delayed_stop import DelayedStop
from .errors import ApiError, ArgumentError, ClientError, TransportError
from .shared_registration import Share, Worker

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

    Entering the block raises ClientError if the registration fails and is ``required``.
    Other errors are logged and retried. If several processes register the same ID, the
    last one that leaves deregisters it.
    """

    def __init__(
        self,
        client: Client,
        definition: Mapping[str, Any],
        ttl: float | None,
        *,
        drain: float | None = None,
        required: bool = True,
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
        self._maintenance_id = f"_service_maintenance:{self.id}"
        self._drain = drain and seconds("drain", drain)
        self._is_required = required
        self._token: str | None = None
        options = client.options
        self._share = Share(options.socket_path, options.url, self.id)
        self._worker: Worker | None = None
        self._has_left = self._was_accepted = False
        self._background: Background | None = None
        self._stop: DelayedStop | None = None
        self._stopping: anyio.Event
        self._loop: Any

    async def __aenter__(self) -> Registration:
        await self._start()
        self.delay_stop()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        try:
            return await self._end(error)
        finally:
            self.resume_stop()

    @asynccontextmanager
    async def kept(self) -> AsyncGenerator[Registration]:
        """Keep the service registered, but leave signals to ``SyncClient``'s caller."""
        await self._start()
        try:
            yield self
        finally:
            await self._end(None)

    def delay_stop(self) -> None:
        """Handle SIGTERM if ``drain`` is set. The client calls this method itself."""
        if self._drain is not None:
            loop = self._loop  # This is an asyncio loop or a trio token.
            soon = getattr(loop, "call_soon_threadsafe", None) or loop.run_sync_soon
            self._stop = DelayedStop(lambda: soon(self._stopping.set))

    def resume_stop(self) -> None:
        """Undo ``delay_stop``. The client calls this method itself."""
        if self._stop is not None:
            self._stop.resume()

    async def _start(self) -> None:
        if self._background is not None:
            raise RuntimeError("this Registration is already in use")
        self._token, self._has_left, self._was_accepted = None, False, False
        self._worker = Worker()
        self._stopping = anyio.Event()
        self._loop = anyio.lowlevel.current_token().native_token
        try:
            await self._share.join()
            if self._is_required:
                await self._register()
            else:
                await self._renew()
            background = Background()
            (await background.start()).start_soon(self._keep)
        except BaseException:
            await self._leave(deregisters=self._was_accepted)
            raise
        self._background = background

    async def _end(self, error: BaseException | None) -> bool | None:
        background, self._background = self._background, None
        assert background is not None, "__aexit__ without __aenter__"
        try:
            return await background.stop(error)
        finally:
            await self._leave()

    async def _register(self) -> None:
        token, self._token = self._client.options.token, None
        await self._client.agent.register_service(self._definition)
        self._was_accepted = True
        await self._register_heartbeat()
        # A recycled worker keeps the checks that were added to the running release.
        release = encode({"definition": self._definition, "ttl": self._ttl})
        if not self._share.is_recorded(release):
            try:
                await self._remove_other_checks()
            except ClientError as error:
                self._warn("remove the old checks of", error)
                if error.retryable:
                    return  # The next renewal registers the service again.
            self._share.record(release)
        self._token = token

    async def _remove_other_checks(self) -> None:
        # The parameter replace-existing-checks would also end maintenance mode.
        kept = _check_ids(self.id, self._definition)
        kept.add(self._maintenance_id)
        if self._ttl is not None:
            kept.add(self._check_id)
        agent = self._client.agent
        for check_id, check in (await agent.checks()).items():
            if check.service_id == self.id and check_id not in kept:
                try:
                    await agent.deregister_check(check_id)
                except ArgumentError as error:
                    self._warn("remove an old check of", error)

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
            with anyio.move_on_after(interval):
                await self._stopping.wait()
                break
            await self._share.join()
            await self._renew()
        await self._leave()
        await anyio.sleep(self._drain or 0)
        self.resume_stop()

    async def _renew(self) -> None:
        error: ClientError | None = _no_response()
        # A cancelled registration could take effect after the deregistration.
        with anyio.move_on_after(TIMEOUT_S, shield=True):
            try:
                if self._token is None or not await self._is_current():
                    await self._register()
                    _log.info("registered the service %s", self.id)
                error = None
            except ClientError as failure:
                error = failure
        if error is not None and str(error) != str(self.error):
            action = "renew the registration of" if self._was_accepted else "register"
            self._warn(action, error)
        self.error = error

    async def _leave(self, *, deregisters: bool = True) -> None:
        if not self._has_left:
            self._has_left = True
            with self._share.leaving() as is_last:
                if is_last and deregisters:
                    await self._deregister()

    async def _keeps_maintenance(self) -> bool:
        """Return whether a successor needs the mode that a deregistration would end."""
        if self._ttl is None or not (self._worker and self._worker.is_replaced()):
            return False
        if self._maintenance_id not in await self._client.agent.checks():
            return False
        await self._worker.wait_for_master()
        return self._worker.is_replaced()

    async def _deregister(self) -> None:
        agent = self._client.agent
        error: ClientError = _no_response()
        with anyio.move_on_after(TIMEOUT_S, shield=True):
            while error.retryable:
                try:
                    if await self._keeps_maintenance():
                        # Without a successor, the failed check removes the service.
                        await agent.update_check(self._check_id, "critical")
                    else:
                        await agent.deregister_service(self.id)
                    return
                except ClientError as failure:
                    error = failure
                await anyio.sleep(RETRY_S)
        self._warn("deregister", error)

    def _warn(self, action: str, error: ClientError) -> None:
        advice = advice_for(error, self._permission, CLIENT_SETTINGS)
        reason = f"{error}; {advice}" if advice else error
        _log.warning("cannot %s the service %s: %s", action, self.id, reason)


def _check_ids(service_id: str, definition: Mapping[str, Any]) -> set[str]:
    """Return the IDs that the agent gives to the checks of a definition."""

    def fields(record: Mapping[str, Any]) -> dict[str, Any]:
        return {k.lower().replace("_", ""): v for k, v in record.items() if v}

    service = fields(msgspec.json.decode(encode(definition)))
    given = [service.get("check"), *service.get("checks", ())]
    checks = [*filter(None, map(fields, filter(None, given)))]
    ids: set[str] = set()
    for number, check in enumerate(checks, 1):
        suffix = f":{number}" if len(checks) > 1 else ""
        ids.add(check.get("checkid", f"service:{service_id}{suffix}"))
        ids.add(check.get("id", ""))
    return ids


def _no_response() -> ClientError:
    return TransportError(f"no response within {TIMEOUT_S:g} s")
