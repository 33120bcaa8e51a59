"""Registration of an agent's services and checks through the HTTP API.

A registration is saved in ``data_dir`` and then synced to the catalog. All methods run
on the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from random import Random
from typing import Any

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.record_writes import RecordWrites
from pyconsul.agent.api.exposed_checks import ExposedChecks
from pyconsul.agent.checks.factory import RunnerFactory, check_tls
from pyconsul.agent.checks.freezes import FreezeWatch
from pyconsul.agent.checks.runner import ProbeLimiter, Runner, TimedRunner
from pyconsul.agent.checks.ttl import TtlRunner
from pyconsul.agent.local.anti_entropy import AntiEntropy
from pyconsul.agent.local.case_conflicts import reject_check_ids, reject_services
from pyconsul.agent.local.check_tags import CheckTags
from pyconsul.agent.local.default_token import TokenOrigins, with_origin
from pyconsul.agent.local.identities import Identity
from pyconsul.agent.local.owners import LocalOwners
from pyconsul.agent.local.persist import (
    Persistence,
    StoredCheck,
    StoredService,
    StoredState,
)
from pyconsul.agent.local.records import (
    SIDECAR_SUFFIX,
    PlannedCheck,
    PlannedService,
    check_record,
    default_sidecar_checks,
    plan_service,
    planned_records,
    sidecar_definition,
    validate_check,
    validate_completed_sidecar,
    validate_service,
)
from pyconsul.agent.local.shared_ids import warn_if_shared
from pyconsul.agent.local.state import LocalOptions, LocalState
from pyconsul.agent.local.tokens import AgentTokens
from pyconsul.config.definitions import (
    CheckDefinition,
    ServiceDefinition,
    dns_name_error,
)
from pyconsul.config.model import AgentConfig
from pyconsul.endpoints.newer_fields import newer_names
from pyconsul.lib.futures import then, then_shielded
from pyconsul.lib.lengths import check_name
from pyconsul.lib.tasks import Tasks
from pyconsul.net.tls import IssuedCertificate
from pyconsul.types.durations import MINUTE, SECOND
from pyconsul.types.errors import (
    BadRequestError,
    ConsulError,
    NotFoundError,
    UnknownCheckError,
    UnknownServiceError,
)
from pyconsul.types.messages import Caller
from pyconsul.types.records import HealthCheck, NodeService

NODE_MAINTENANCE = "_node_maintenance"
SERVICE_MAINTENANCE = "_service_maintenance:"
REAP_EVERY_S = 30.0
DEFAULT_REASON = (
    "Maintenance mode is enabled for this {}, but no reason was provided. "
    "This is a default message."
)
SCRIPTS_DISABLED = (
    "Scripts are disabled on this agent from remote calls; to enable, configure "
    "'enable_script_checks' to true"
)

log = logging.getLogger("agent")
Done = asyncio.Future[None]
Authorize = Callable[[], None]
"""A function that repeats a request's ACL check after its registration is on disk.

The ACL check must be repeated because other requests can change the local services and
health checks during the disk write.
"""


def _no_acls() -> None:
    pass


class Registrations:
    """Manages the agent's local services and checks, and the runners of the checks."""

    def __init__(
        self,
        config: AgentConfig,
        caller: Caller,
        *,
        random: Random | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.config = config
        self.caller = caller
        self._random = random or Random()
        self._clock = clock
        self.tokens = AgentTokens(config)
        self.local = LocalState(
            LocalOptions(
                node=config.node_name,
                node_id=config.node_id,
                address=config.advertise_addr,
                datacenter=config.datacenter,
                tagged_addresses=config.tagged_addresses,
                locality=config.locality,
                meta=config.catalog_node_meta(),
                check_update_interval=config.check_update_interval,
                discard_check_output=config.discard_check_output,
                token_for=self.tokens.secret,
            ),
            self._random,
        )
        self.sync = AntiEntropy(
            self.local, caller, self._random, clock, is_server=config.server
        )
        self.tokens.on_change.append(self.sync.request_full_sync)
        self._check_tags = CheckTags(self.local)
        self._freezes = FreezeWatch(self.sync.hold_unsynced)
        self._store = Persistence(config.data_dir)
        self._token_origins = TokenOrigins()
        self._runners: dict[str, Runner | TtlRunner] = {}
        self._definitions: dict[str, CheckDefinition] = {}
        self._configured_services: set[str] = set()
        """The IDs of the services whose current definition is from a configuration
        file.
        """
        self._configured_checks: set[str] = set()
        self._sidecars: set[str] = set()
        """The IDs of the services that were registered as a ``SidecarService``."""
        self.forbidden_checks: set[str] = set()
        """The IDs of the stored script checks that the configuration forbids to run.

        They are critical, and have neither a runner nor a definition in memory.
        """
        self._pending: list[NodeService] = []
        """The services that are being written to disk and are not registered yet."""
        ports = config.ports
        self._sidecar_range = range(ports.sidecar_min_port, ports.sidecar_max_port + 1)
        self._inherited_ports: dict[str, int] = {}
        """The sidecars' ports before a restart in place, until the files are loaded."""
        self.exposed_checks = ExposedChecks(
            self.local,
            self._definitions,
            ports.expose_min_port,
            ports.expose_max_port,
            self.sync.trigger,
        )
        self.check_gate = ProbeLimiter()
        self._factory = RunnerFactory(
            self.local,
            caller,
            self._random,
            self.check_gate,
            config.check_output_max_size,
            check_tls(config),
            self.exposed_checks.addresses,
        )
        self._tasks = Tasks()

    def renew_tls(self, made: IssuedCertificate | None) -> None:
        """Make checks use the agent's current TLS certificate and CA files.

        ``made`` is the agent's auto-encrypt certificate, if it has one.
        """
        self._factory.tls.update(check_tls(self.config, made))

    # -- lifecycle

    def stop_checks(self, *, keeps_ttls: bool = False) -> None:
        """Stop the check runners. With ``keeps_ttls``, TTL updates still succeed."""
        for check_id, runner in list(self._runners.items()):
            if not (keeps_ttls and isinstance(runner, TtlRunner)):
                self._runners.pop(check_id).stop()
                self._freezes.remove(check_id)

    async def _reap(self) -> None:
        while True:
            await asyncio.sleep(REAP_EVERY_S)
            self.reap(self._clock())

    def reap(self, now: float) -> None:
        """Deregister each service that has a check that was critical for too long.

        The limit is the check's ``DeregisterCriticalServiceAfter``. A forbidden check
        says nothing about its service, so neither it nor an alias of it counts.
        """
        gone: set[str] = set()
        forbidden = filter(None, map(self.local.check, self.forbidden_checks))
        unchecked = {check.service_id for check in forbidden}
        for check, seconds in self.local.critical_for(now):
            definition = self._definitions.get(check.check_id)
            if definition is None or not check.service_id:
                continue
            is_local = definition.alias_node in ("", self.node_name)
            aliased = {"", definition.alias_service}  # Node checks also count.
            if definition.kind == "alias" and is_local and aliased & unchecked:
                continue
            limit = definition.deregister_critical_service_after
            if limit > 0 and seconds > max(limit, MINUTE) / SECOND:
                gone.add(check.service_id)
        for service_id in gone:
            self._remove_service(service_id)
            log.info(
                "Check for service has been critical for too long; deregistered "
                "service: service=%s",
                service_id,
            )
        if gone:
            self.sync.trigger()

    # -- AgentApi: reading ------------------------------------------------

    @property
    def datacenter(self) -> str:
        """Name of the agent's datacenter."""
        return self.config.datacenter

    @property
    def node_name(self) -> str:
        """Name of the agent's node."""
        return self.config.node_name

    @property
    def acl_enabled(self) -> bool:
        """Whether ACLs are enabled on this agent."""
        return self.config.acl_enabled

    def services(self) -> dict[str, NodeService]:
        """Return the local services by id."""
        return self.local.services()

    def checks(self) -> dict[str, HealthCheck]:
        """Return the local checks by id."""
        return self.local.checks()

    def checks_of(self, service_id: str) -> list[HealthCheck]:
        """Return a service's local checks.

        An empty ``service_id`` selects the node checks.
        """
        return self.local.checks_of(service_id)

    def service(self, service_id: str) -> NodeService | None:
        """Return the local service with this ID, or ``None``."""
        return self.local.service(service_id)

    def check(self, check_id: str) -> HealthCheck | None:
        """Return the local check with this ID, or ``None``."""
        return self.local.check(check_id)

    def on_local_change(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Subscribe to local state changes; return the unsubscribe function."""
        return subscribe(self.local.on_change, callback)

    def counts(self) -> dict[str, int]:
        """Count the local services, checks, script checks and TTL checks."""
        ttls = sum(isinstance(runner, TtlRunner) for runner in self._runners.values())
        scripts = sum(
            definition.kind == "script" for definition in self._definitions.values()
        )
        return {
            "check_monitors": scripts,
            "check_ttls": ttls,
            "checks": len(self.local.checks()),
            "services": len(self.local.services()),
        }

    # -- AgentApi: services ------------------------------------------------

    def record_writes(self, authz: Authorizer) -> RecordWrites:
        """Return an object that checks the ACLs for writing local services and checks.

        Use a new object for each request.
        """
        return RecordWrites(authz, LocalOwners(self.local))

    def planned_records(
        self, definition: ServiceDefinition
    ) -> Iterable[tuple[NodeService | HealthCheck, str]]:
        """Return the records that ``register_service`` would write, with tokens."""
        return planned_records(definition, self.config.node_name)

    def register_service(
        self,
        definition: ServiceDefinition,
        token: str,
        *,
        replace_checks: bool,
        authorize: Authorize = _no_acls,
    ) -> Done:
        """Add or replace a local service, its health checks and its sidecar proxy.

        With ``replace_checks``, existing checks that ``definition`` omits are removed,
        except for a maintenance check. The callback ``authorize`` checks ACLs just
        before the change is applied.
        """
        validate_service(definition)
        if definition.has_script_check:
            self._require_scripts()
        plans = self._plan_services(definition, definition.token or token)
        for plan in plans:
            self._check_lengths(plan.service, *(check.check for check in plan.checks))
            # Earlier releases accepted ``Locality``, so it is synced later instead.
            for name in newer_names(replace(plan.service, locality=None)):
                self.local.older_servers.check(name)
        validate_ids = partial(
            reject_services,
            self.local,
            plans,
            server=self.config.server,
            replace_checks=replace_checks,
        )
        validate_ids()

        def apply(default: str) -> None:
            authorize()
            validate_ids()  # Another registration might have finished first.
            for plan in plans:
                self._add_service(
                    plan.with_default(default), replace_checks=replace_checks
                )

        parent, *sidecars = plans
        services = [StoredService(token=parent.token, service=parent.service)]
        services += (_stored_sidecar(plan, self.node_name) for plan in sidecars)
        checks = [_stored_check(check) for plan in plans for check in plan.checks]
        return self._persist_and_apply([*services, *checks], apply)

    def _plan_services(
        self, definition: ServiceDefinition, token: str, reserved: Iterable[int] = ()
    ) -> list[PlannedService]:
        """Build, but do not register, the records of a service and its sidecar.

        ``reserved`` has the ports of the services that are loaded after this one.
        """
        validate_service(definition)
        node = self.config.node_name
        plans = [plan_service(definition, token, node)]
        if not (definition.connect and definition.connect.sidecar_service):
            return plans
        sidecar_id = plans[0].service.id + SIDECAR_SUFFIX
        kept = self.local.service(sidecar_id)
        port = kept.port if kept else self._inherited_ports.get(sidecar_id, 0)
        used = {one.port for one in (*self.local.services().values(), *self._pending)}
        used.update(reserved)
        sidecar = sidecar_definition(definition, used, self._sidecar_range, port)
        if sidecar is not None:
            validate_completed_sidecar(sidecar)
            plan = plan_service(sidecar, sidecar.token or token, node)
            plans.append(replace(plan, is_sidecar=True))
        return plans

    def _add_service(
        self,
        plan: PlannedService,
        *,
        replace_checks: bool = False,
        configured: bool = False,
    ) -> None:
        """Register the service and health checks in ``plan`` in the agent's memory.

        With ``replace_checks``, existing checks that ``plan`` omits are removed, except
        for a maintenance check. ``configured`` is true if the service is defined in a
        configuration file.
        """
        service = plan.service
        if self.local.service(service.id) is None:
            _warn_of_dns(service)
        if not self.local.add_service(service, plan.token) and not configured:
            self.sync.schedule_full_sync()
        self._check_tags.service_added(service)
        if configured:
            self._configured_services.add(service.id)
        else:
            self._configured_services.discard(service.id)
        if plan.is_sidecar:
            self._sidecars.add(service.id)
        else:
            self._sidecars.discard(service.id)
        named = {planned.check.check_id for planned in plan.checks}
        for check in self.local.checks_of(service.id) if replace_checks else ():
            if check.check_id not in named and not _maintenance(check):
                self._remove_check(check.check_id)
        for planned in plan.checks:
            self._add_check(planned, configured=configured)

    def deregister_service(self, service_id: str, token: str) -> Done:
        """Remove a service, its checks and its sidecar; an unknown ID is ignored."""
        self._remove_service(service_id)
        return self._synced()

    def _remove_service(self, service_id: str) -> None:
        for removed_id in (service_id, *self._sidecar_ids(service_id)):
            if self.local.service(removed_id) is None:
                continue
            self.local.remove_service(removed_id)
            self._check_tags.service_removed(removed_id)
            self._configured_services.discard(removed_id)
            self._sidecars.discard(removed_id)
            for check in self.local.checks_of(removed_id):
                self._remove_check(check.check_id)
            self._token_origins.by_user.pop((StoredService, removed_id), None)
            self._store.drop_service(removed_id)

    def _sidecar_ids(self, service_id: str) -> tuple[str, ...]:
        """Return a tuple with the ID of the sidecar to deregister along with a service.

        A proxy that was registered separately stays, because its owner deregisters it
        next, and would get an error. With ACLs, a sidecar also stays if it proxies
        another service and has another token, so that a client cannot remove it by
        registering and deregistering a matching ID.
        """
        local, sidecar_id = self.local, service_id + SIDECAR_SUFFIX
        if sidecar_id not in self._sidecars:
            return ()
        parent, sidecar = local.service(service_id), local.service(sidecar_id)
        if self.acl_enabled and parent is not None and sidecar is not None:
            destination = sidecar.proxy_destination
            same_token = local.service_token(sidecar_id) == local.service_token(
                service_id
            )
            if destination != parent.service and not same_token:
                return ()
        return (sidecar_id,)

    # -- AgentApi: checks --------------------------------------------------

    def register_check(
        self, definition: CheckDefinition, token: str, authorize: Authorize = _no_acls
    ) -> Done:
        """Add a health check to this agent, or replace the check with the same ID.

        ``token`` is the check's ACL token, unless ``definition`` sets one. The callback
        ``authorize`` checks the request's ACL permissions.
        """
        validate_check(definition)
        if definition.args:
            self._require_scripts()
        plan = self._plan_check(definition, definition.token or token)
        self._check_lengths(plan.check)
        return self._register_check(plan, authorize)

    def _check_lengths(self, *records: NodeService | HealthCheck) -> None:
        """Reject overlong names and IDs, unless they are already registered."""
        for record in records:
            if isinstance(record, NodeService):
                service = self.local.service(record.id)
                if service is None or service.service != record.service:
                    check_name("Name", record.service)
                    check_name("ID", record.id)
            else:
                check = self.local.check(record.check_id)
                if check is None or check.name != record.name:
                    check_name("Check.Name", record.name)
                    check_name("Check.CheckID", record.check_id)

    def _plan_check(self, definition: CheckDefinition, token: str) -> PlannedCheck:
        validate_check(definition)
        if definition.changes_service:
            raise BadRequestError(
                "Invalid check: only a check inside a service definition can have "
                "AllowedTags or AllowedWeights"
            )
        service = self._owner(definition.service_id)
        check = check_record(definition, service, self.config.node_name)
        return PlannedCheck(check, definition, token)

    def _owner(self, service_id: str) -> NodeService | None:
        """Return the service that a check belongs to, or ``None`` for a node check.

        Raise ``ConsulError`` if the service does not exist.
        """
        service = self.local.service(service_id) if service_id else None
        if service_id and service is None:
            raise NotFoundError(f'ServiceID "{service_id}" does not exist')
        return service

    def _register_check(self, plan: PlannedCheck, authorize: Authorize) -> Done:
        reject_check_ids(self.local, [plan.check.check_id])

        def apply(default: str) -> None:
            authorize()
            self._owner(plan.check.service_id)  # It might have been deregistered.
            reject_check_ids(self.local, [plan.check.check_id])
            self._add_check(plan.with_default(default))

        return self._persist_and_apply([_stored_check(plan)], apply)

    def _add_check(self, plan: PlannedCheck, *, configured: bool = False) -> None:
        """Register a check in memory and start running it.

        ``configured`` is true if the check is defined in a configuration file.
        """
        check = plan.check
        if check.check_id in self.forbidden_checks:
            # It has no result, and its time as critical must not count for the new one.
            self.forbidden_checks.remove(check.check_id)
            self.local.remove_check(check.check_id)
        old = self.local.check(check.check_id)
        if old is not None:
            # Conflicts among the files are reported after all of them are loaded.
            if not (configured and check.check_id in self._configured_checks):
                warn_if_shared(self.local, old, check)
            # A redefined check keeps its last result.
            check = replace(
                check,
                status=old.status,
                output=old.output,
                exposed_port=old.exposed_port,
            )
        self.local.add_check(check, self._clock(), plan.token)
        self._start_runner(check.check_id, plan.definition)
        if configured:
            self._configured_checks.add(check.check_id)
        else:
            self._configured_checks.discard(check.check_id)

    def _start_runner(self, check_id: str, definition: CheckDefinition) -> None:
        """Start running a health check, and stop its earlier runner."""
        old = self._runners.pop(check_id, None)
        self._freezes.remove(check_id)
        if old is not None:
            old.stop()
        if self._definitions.get(check_id) != definition:
            self.exposed_checks.forget(check_id)
        is_redefined = self._definitions.get(check_id, definition) != definition
        self._definitions[check_id] = definition
        if is_redefined:
            self.local.announce()  # A proxy might now be able to expose the check.
        self._check_tags.check_added(check_id, definition)
        changes_service = definition.changes_service

        def notify(status: str, output: str) -> None:
            changed = False
            if changes_service:
                output, changed = self._check_tags.record(check_id, status, output)
            now = self._clock()
            if self.local.update_check(check_id, status, output, now) or changed:
                self.sync.trigger()

        runner = self._factory.make(check_id, definition, notify)
        if runner is None:
            return
        self._runners[check_id] = runner
        if definition.changes_service:
            self._freezes.add(check_id, runner)
        runner.start()
        was_early = isinstance(old, TimedRunner) and old.is_running_early
        if was_early and isinstance(runner, TimedRunner):
            runner.run_early()

    def deregister_check(self, check_id: str, token: str) -> Done:
        """Remove a check; an unknown ID is ignored."""
        self._remove_check(check_id)
        return self._synced()

    def _remove_check(self, check_id: str) -> None:
        runner = self._runners.pop(check_id, None)
        if runner is not None:
            runner.stop()
        self._definitions.pop(check_id, None)
        self.forbidden_checks.discard(check_id)
        self._configured_checks.discard(check_id)
        self.exposed_checks.forget(check_id)
        self.local.remove_check(check_id)
        self._freezes.remove(check_id)
        self._check_tags.check_removed(check_id)
        self._token_origins.by_user.pop((StoredCheck, check_id), None)
        self._store.drop_check(check_id)

    def update_ttl(
        self, check_id: str, status: str, output: str, token: str
    ) -> Done | None:
        """Set a TTL check's status and output, and restart its TTL.

        Return a future that resolves once the result is on disk, or ``None`` if nothing
        needs to be written. The update takes effect even if it cannot be persisted.
        Otherwise a full disk would make every TTL check on the agent critical.
        """
        runner = self._runners.get(check_id)
        if not isinstance(runner, TtlRunner):
            if self.local.check(check_id) is None:
                raise UnknownCheckError(check_id)
            raise ConsulError(f'CheckID "{check_id}" does not have associated TTL')
        kept = runner.update(status, output)
        expires = int(time.time() + runner.ttl)
        self._store.save_state(
            StoredState(check_id=check_id, output=kept, status=status, expires=expires)
        )
        written = self._store.flush()
        if written is None:
            return None
        what = "the check was updated, but its result was not saved"
        return then(written, lambda _: None, lambda error: _disk_error(what, error))

    def _require_scripts(self) -> None:
        if not self.config.enable_script_checks:
            raise ConsulError(SCRIPTS_DISABLED)

    # -- AgentApi: maintenance ---------------------------------------------

    def service_maintenance(
        self,
        service_id: str,
        enable: bool,
        reason: str,
        token: str,
        authorize: Authorize = _no_acls,
    ) -> Done:
        """Enable or disable maintenance mode for a service."""
        service = self.local.service(service_id)
        if service is None:
            raise UnknownServiceError(service_id)
        check_id = SERVICE_MAINTENANCE + service_id
        if enable:
            return self._begin_maintenance(
                check_id,
                "Service Maintenance Mode",
                reason,
                "service",
                service,
                token,
                authorize,
            )
        self._remove_check(check_id)
        return self._synced()

    def node_maintenance(self, enable: bool, reason: str, token: str) -> Done:
        """Enable or disable maintenance mode for the node."""
        if enable:
            return self._begin_maintenance(
                NODE_MAINTENANCE, "Node Maintenance Mode", reason, "node", None, token
            )
        self._remove_check(NODE_MAINTENANCE)
        return self._synced()

    def _begin_maintenance(
        self,
        check_id: str,
        name: str,
        reason: str,
        what: str,
        service: NodeService | None,
        token: str,
        authorize: Authorize = _no_acls,
    ) -> Done:
        if self.local.check(check_id) is not None:
            return self._synced()
        check = HealthCheck(
            node=self.config.node_name,
            check_id=check_id,
            name=name,
            status="critical",
            notes=reason or DEFAULT_REASON.format(what),
            service_id=service.id if service else "",
            service_name=service.service if service else "",
            service_tags=service.tags if service else None,
            type="maintenance",
        )
        return self._register_check(
            PlannedCheck(check, CheckDefinition(), token), authorize
        )

    # -- syncing ---------------------------------------------------------------

    def _persist_and_apply(
        self,
        records: Sequence[StoredService | StoredCheck],
        apply: Callable[[str], None],
    ) -> Done:
        """Write a registration to disk, apply it in memory, and sync it to the catalog.

        ``records`` are the services and checks to write. The callback ``apply``
        gets the default token, registers them in memory, and can reject the change by
        raising ``ConsulError``. If the disk is full, the returned future fails and
        nothing changes.
        """
        default = self.tokens.secret(Identity.REQUEST)
        records = [with_origin(record, default) for record in records]
        if not self._store.enabled:
            apply(default)
            self._token_origins.note(*records)
            return self._synced()
        services = [
            record.service for record in records if isinstance(record, StoredService)
        ]
        self._pending += services

        async def register() -> None:
            try:
                staged = await self._store.stage(records)
            except OSError as error:
                raise _disk_error("the registration was not applied", error) from error
            finally:
                for service in services:
                    self._pending.remove(service)
            try:
                apply(default)
            except ConsulError:
                self._store.discard(staged)
                raise
            self._token_origins.note(*records)
            self._store.commit(staged)
            await self._sync(self._store.flush())

        return self._detached(register())

    def _synced(self) -> Done:
        """Start syncing this agent's changed services and checks to the catalog.

        The returned future resolves once the sync has been attempted and the pending
        writes to ``data_dir`` are complete.
        """
        return self._detached(self._sync(self._store.flush()))

    async def _sync(self, written: Done | None) -> None:
        try:
            await self.sync.push()
        except Exception:
            log.exception("sync failed")  # Anti-entropy retries it.
        try:
            if written is not None:
                await written
        except OSError as error:
            what = "the change was applied, but will be lost at the next restart"
            raise _disk_error(what, error) from error

    def _detached(self, work: Coroutine[Any, Any, None]) -> Done:
        """Run ``work`` in a task and return a future for its completion.

        Cancelling the future, as a client disconnect does, does not cancel the task.
        """
        return then_shielded(self._tasks.start(work), lambda _: None)

    def _done_by(self, work: Coroutine[Any, Any, object]) -> Done:
        """Run the coroutine ``work`` in a background task, and discard its result.

        Return a future that completes when the task ends.
        """

        async def whole() -> None:
            await work

        return self._tasks.start(whole())


def subscribe(
    callbacks: list[Callable[[], None]], callback: Callable[[], None]
) -> Callable[[], None]:
    """Add a callback to a list and return a function that removes it."""
    callbacks.append(callback)

    def end() -> None:
        if callback in callbacks:
            callbacks.remove(callback)

    return end


def _stored_sidecar(plan: PlannedService, node: str) -> StoredService:
    defaults = default_sidecar_checks(plan.service, plan.token, node)
    default_ids = {planned.check.check_id for planned in defaults}
    own = [] if plan.checks == defaults else plan.checks
    own_ids = {planned.check.check_id for planned in own}
    return StoredService(
        token=plan.token,
        service=plan.service,
        # After a rollback, the default checks must not replace the sidecar's own.
        locally_registered_as_sidecar=own_ids.isdisjoint(default_ids),
        has_own_checks=bool(own_ids),
    )


def _stored_check(plan: PlannedCheck) -> StoredCheck:
    return StoredCheck(check=plan.check, chk_type=plan.definition, token=plan.token)


def _disk_error(what: str, error: BaseException) -> BaseException:
    """Convert an ``OSError`` from writing to ``data_dir`` to an error for the API
    client.

    ``what`` starts the message and says whether the requested change took effect. An
    ``error`` of any other type is returned unchanged.
    """
    if not isinstance(error, OSError):
        return error
    return ConsulError(f"{what}: cannot write to data_dir: {error.strerror}")


def _warn_of_dns(service: NodeService) -> None:
    if problem := dns_name_error(service.service):
        text = "Service name will not be discoverable via DNS %s: service=%s"
        log.warning(text, problem, service.service)
    for tag in service.tags or ():
        if problem := dns_name_error(tag):
            text = "Service tag will not be discoverable via DNS %s: tag=%s"
            log.debug(text, problem, tag)


def _maintenance(check: HealthCheck) -> bool:
    return check.type == "maintenance"
