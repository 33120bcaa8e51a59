"""Loading of configured services and checks, and handling of user events.

``Agent`` and ``registrations.py`` implement the registration part of ``AgentApi``.
``info.py`` adds status information and control operations.
"""

from __future__ import annotations

import asyncio
import logging
import time
import uuid
from collections.abc import Callable
from random import Random

from msgspec.structs import replace

from pyconsul.agent.api.events import EventLog, is_for, validate_event
from pyconsul.agent.api.registrations import Registrations, subscribe
from pyconsul.agent.api.remote_exec import EVENT as REMOTE_EXEC
from pyconsul.agent.api.remote_exec import RemoteExec
from pyconsul.agent.local.from_files import (
    naming_check,
    naming_service,
    validate_definitions,
    with_token,
)
from pyconsul.calls.watch import await_call
from pyconsul.config.definitions import CheckDefinition, ServiceDefinition
from pyconsul.config.model import AgentConfig
from pyconsul.serf.consul import encode_user_event
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Caller
from pyconsul.types.operator import EventFireRequest
from pyconsul.types.records import UserEvent

log = logging.getLogger("agent")


class Agent(Registrations):
    """Extends ``Registrations`` with configuration files, reloading and user events."""

    def __init__(
        self,
        config: AgentConfig,
        caller: Caller,
        *,
        random: Random | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(config, caller, random=random, clock=clock)
        self.event_log = EventLog()
        self.remote_exec = RemoteExec(
            config.node_name, caller, lambda: self.tokens.agent
        )
        self._file_services: dict[str, ServiceDefinition] = {}
        self._file_checks: dict[str, CheckDefinition] = {}

    # -- files --------------------------------------------------------------

    def load(self, config: AgentConfig) -> None:
        """Register the configured services and checks, and restore the persisted ones.

        Raises ``StartError`` with the failed step and the reason.
        """
        self._load_services(config)
        self._restore_services(set(self._file_services))
        self._load_checks(config)
        self._restore_checks(set(self._file_checks))

    def _load_services(self, config: AgentConfig) -> None:
        """Apply the services in the configuration, skipping unchanged services."""
        fresh = {one.id or one.name: with_token(one, config) for one in config.services}
        for service_id in self._file_services.keys() - fresh.keys():
            self._remove_service(service_id)
            del self._file_services[service_id]
        for service_id, service in fresh.items():
            known = self.local.service(service_id) is not None
            if known and self._file_services.get(service_id) == service:
                continue
            with naming_service(service):
                self._register(service, service.token, known, stored=False)
            self._file_services[service_id] = service
            self._store.drop_service(service_id)

    def _load_checks(self, config: AgentConfig) -> None:
        """Apply the checks in the configuration; a changed check keeps its last
        result.
        """
        fresh = {one.key or one.name: with_token(one, config) for one in config.checks}
        for check_id in self._file_checks.keys() - fresh.keys():
            self._remove_check(check_id)
            del self._file_checks[check_id]
        for check_id, check in fresh.items():
            old = self.local.check(check_id)
            if old is not None and self._file_checks.get(check_id) == check:
                continue
            with naming_check(check):
                self._register_check(check, check.token, stored=False)
            self._file_checks[check_id] = check
            new = self.local.check(check_id)
            if old is not None and new is not None:
                kept = replace(new, status=old.status, output=old.output)
                self.local.add_check(kept, self._clock(), check.token)

    def _restore_services(self, from_files: set[str]) -> None:
        for stored in list(self._store.services()):
            if stored.service.id in from_files:
                self._store.drop_service(stored.service.id)
                continue
            self.local.add_service(stored.service, stored.token)

    def _restore_checks(self, from_files: set[str]) -> None:
        now = self._clock()
        for stored in list(self._store.checks()):
            check = stored.check
            owner = check.service_id
            if check.check_id in from_files or (
                owner and self.local.service(owner) is None
            ):
                self._store.drop_check(check.check_id)
                continue
            if check.type != "maintenance":
                check = replace(check, status="critical", output="")
            check = replace(check, node=self.config.node_name)
            definition = stored.chk_type
            remaining: float | None = None
            state = self._store.state(check.check_id, time.time())
            if state is not None and definition.kind == "ttl":
                check = replace(check, status=state.status, output=state.output)
                remaining = state.expires - time.time()
            self.local.add_check(check, now, stored.token)
            self._start_runner(check.check_id, definition, remaining)

    # -- lifecycle ----------------------------------------------------------

    async def run(self) -> None:
        """Run anti-entropy and the critical service reaper until cancelled."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self.sync.run(), name="anti-entropy")
                group.create_task(self._reap(), name="reaper")
        finally:
            self.remote_exec.stop()
            self.stop_checks()

    def reconfigure(self, config: AgentConfig) -> None:
        """Apply reloaded services, checks and node metadata, keeping check results.

        Registrations made through the API are not affected. On ``StartError``, the
        previous configuration stays in effect.
        """
        before = self.config
        validate_definitions(config)
        self.sync.pause()
        try:
            self.config = config
            try:
                self._load_services(config)
                self._load_checks(config)
            except ConsulError:
                self.config = before
                self._load_services(before)
                self._load_checks(before)
                raise
            self.local.set_meta(
                {**config.node_meta, "consul-network-segment": config.segment}
            )
            self.local.options.discard_check_output = config.discard_check_output
            self.tokens.apply_config(config.acl_tokens)
        finally:
            self.sync.resume()

    # -- AgentApi: events ----------------------------------------------------

    def fire_event(
        self, event: UserEvent, datacenter: str, token: str
    ) -> asyncio.Future[UserEvent]:
        """Fire a user event through a server; this agent then receives it by gossip."""
        validate_event(event)
        fired = replace(event, id=str(uuid.uuid4()))
        args = EventFireRequest(
            datacenter=datacenter or self.config.datacenter,
            token=token or self.local.options.default_token,
            name=fired.name,
            payload=encode_user_event(fired)[1],
        )

        async def fire() -> UserEvent:
            await await_call(self.caller, "Internal.EventFire", args)
            return fired

        return self._task(fire())

    def receive_event(self, event: UserEvent) -> None:
        """Handle a gossiped user event if its filters match this agent."""
        services = self.local.services().values()
        if is_for(event, self.config.node_name, services):
            if event.name == REMOTE_EXEC:
                if not self.config.disable_remote_exec:
                    self.remote_exec.receive(event)
                    return
                log.info(
                    "ignoring remote exec event, disabled.: event_name=%s event_id=%s",
                    event.name,
                    event.id,
                )
            log.debug("new event: event_name=%s event_id=%s", event.name, event.id)
            self.event_log.add(event)

    def events(self, name: str) -> list[UserEvent]:
        """Return the events received, oldest first."""
        return self.event_log.listed(name)

    def on_event(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Register a callback for new events; return a function that unsubscribes
        it.
        """
        return subscribe(self.event_log.on_change, callback)
