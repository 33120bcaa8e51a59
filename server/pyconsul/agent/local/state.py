"""The agent's local services and checks, and their catalog sync status.

The agent is authoritative for these records, and the catalog holds a copy. The class
``LocalState`` tracks which copies must be updated or removed. A sync uses its methods
in this order:

1. ``compare`` marks the records that differ from the catalog.
2. ``steps`` yields the RPCs that update the catalog.
3. ``done`` records that an RPC succeeded, or ``blocked`` that ACLs denied it.

This module does no I/O. Callers supply the monotonic time in seconds and a random
number generator.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from random import Random

import msgspec
from msgspec.structs import replace

from pyconsul.agent.local.entries import (
    CheckEntries,
    CheckEntry,
    ServiceEntry,
    Spellings,
    Step,
)
from pyconsul.agent.local.identities import Identity
from pyconsul.endpoints.newer_fields import storable
from pyconsul.endpoints.server_features import OlderServers
from pyconsul.lib.timeslice import SlicedWork
from pyconsul.types.consul_versions import field_since
from pyconsul.types.durations import SECOND
from pyconsul.types.messages import DeregisterRequest, RegisterRequest
from pyconsul.types.proxy_config import CONNECT, PROXY, same_block
from pyconsul.types.records import HealthCheck, Locality, Node, NodeService, Weights
from pyconsul.types.tagged_addresses import ASSIGNED_VIRTUAL

CONSUL_SERVICE_ID = "consul"
SERF_HEALTH = "serfHealth"


class LocalOptions(msgspec.Struct, kw_only=True):
    """The node's identity and anti-entropy settings.

    ``check_update_interval`` is in nanoseconds.
    """

    node: str
    node_id: str
    address: str
    datacenter: str
    tagged_addresses: Mapping[str, str]
    meta: Mapping[str, str]
    locality: Locality | None = None
    check_update_interval: int = 300 * SECOND
    discard_check_output: bool = False
    token_for: Callable[[Identity, str], str] = lambda identity, own: own
    """Returns an operation's token, given that of its service or check."""


@dataclass(slots=True)
class LocalState:
    """The services and checks registered on this agent, and their catalog sync status.

    The attribute ``version`` is a counter that increases with each change.
    """

    options: LocalOptions
    random: Random
    version: int = 1
    node_in_sync: bool = False
    on_change: list[Callable[[], None]] = field(
        default_factory=list[Callable[[], None]]
    )
    """Callbacks for every change other than a check's result."""
    on_result: dict[str, set[Callable[[], None]]] = field(
        default_factory=dict[str, set[Callable[[], None]]]
    )
    """Callbacks for the results of a service's checks, or for ``""`` of the node's."""
    older_servers: OlderServers = field(default_factory=lambda: OlderServers(tuple))
    service_ids: Spellings = field(default_factory=Spellings)
    check_ids: Spellings = field(default_factory=Spellings)
    _services: dict[str, ServiceEntry] = field(default_factory=dict[str, ServiceEntry])
    _checks: CheckEntries = field(default_factory=CheckEntries)
    # A superset of the keys of the entries that are out of sync.
    _marked_services: dict[str, None] = field(default_factory=dict[str, None])
    _marked_checks: dict[str, None] = field(default_factory=dict[str, None])
    # A superset of the keys of the checks that have a deferred output change.
    _deferred: dict[str, None] = field(default_factory=dict[str, None])

    # -- reads

    def services(self) -> dict[str, NodeService]:
        """Return the registered services by ID."""
        return {
            key: entry.service
            for key, entry in self._services.items()
            if not entry.deleted
        }

    def checks(self) -> dict[str, HealthCheck]:
        """Return the registered checks by ID."""
        return {
            key: entry.check for key, entry in self._checks.items() if not entry.deleted
        }

    def service(self, service_id: str) -> NodeService | None:
        """Return the registered service with this ID, or ``None``."""
        entry = self._services.get(service_id)
        return None if entry is None or entry.deleted else entry.service

    def check(self, check_id: str) -> HealthCheck | None:
        """Return the registered check with this ID, or ``None``."""
        entry = self._checks.get(check_id)
        return None if entry is None or entry.deleted else entry.check

    def service_token(self, service_id: str) -> str:
        """Return the token a service was registered with."""
        entry = self._services.get(service_id)
        return entry.token if entry else ""

    def check_token(self, check_id: str) -> str:
        """Return the token with which an alias check reads another node."""
        entry = self._checks.get(check_id)
        return self.options.token_for(
            Identity.REMOTE_ALIAS, entry.token if entry else ""
        )

    def registration_token(self, check_id: str) -> str:
        """Return the token with which an alias check reads local checks."""
        entry = self._checks.get(check_id)
        return self.options.token_for(
            Identity.LOCAL_ALIAS, entry.token if entry else ""
        )

    def checks_of(self, service_id: str) -> list[HealthCheck]:
        """Return a service's registered checks, or the node checks for ``""``."""
        return [
            entry.check
            for entry in self._checks.of(service_id).values()
            if not entry.deleted
        ]

    def denied_service_ids(self) -> list[str]:
        """Return the services whose registration or removal ACLs denied."""
        return [
            service_id
            for service_id, entry in self._services.items()
            if (entry.in_sync if entry.deleted else entry.denied)
        ]

    def denied(self) -> list[str]:
        """Describe the services and checks whose latest registration ACLs denied."""
        return [
            f"{kind} {key}"
            for kind, entries in (("service", self._services), ("check", self._checks))
            for key, entry in entries.items()
            if entry.denied and not entry.deleted
        ]

    # -- changes --------------------------------------------------------

    def add_service(self, service: NodeService, token: str = "") -> bool:
        """Add or replace a service; return ``False`` if nothing changed."""
        old = self._services.get(service.id)
        same = (
            old is not None and not old.deleted and _same_service(old.service, service)
        )
        if old is not None and same and old.token == token:
            return False
        self._services[service.id] = ServiceEntry(service, token)
        self.service_ids.add(service.id)
        self._marked_services[service.id] = None
        self._changed()
        return True

    def update_service(
        self, service_id: str, tags: list[str] | None, weights: Weights | None
    ) -> bool:
        """Set a service's tags and weights; return whether anything changed.

        The service's checks, which have a copy of its tags, are also updated.
        """
        entry = self._services.get(service_id)
        if entry is None or entry.deleted:
            return False
        if entry.service.enable_tag_override:
            tags = entry.service.tags  # The catalog decides.
        changed = (entry.service.tags, entry.service.weights) != (tags, weights)
        if changed:
            entry.awaits_tags |= entry.in_sync and entry.service.enable_tag_override
            entry.service = replace(entry.service, tags=tags, weights=weights)
            entry.in_sync = False
            self._marked_services[service_id] = None
        for check_id, check in self._checks.of(service_id).items():
            if not check.deleted and check.check.service_tags != tags:
                check.check = replace(check.check, service_tags=tags)
                check.in_sync = False
                self._marked_checks[check_id] = None
                changed = True
        if changed:
            self._changed()
        return changed

    def replace_token(
        self, service_ids: Container[str], check_ids: Container[str], old: str, new: str
    ) -> None:
        """Change the ACL token of local services and checks from ``old`` to ``new``.

        Only the services in ``service_ids`` and the checks in ``check_ids`` are
        changed, and only if their token is ``old``.
        """
        for service_id, service in self._services.items():
            if service_id in service_ids and service.token == old:
                service.token = new
        for check_id, entry in self._checks.items():
            if check_id in check_ids and entry.token == old:
                entry.token = new

    def users_of(self, token: str) -> tuple[list[str], list[str]]:
        """Return the IDs of the services and of the checks that have this token."""
        return (
            [key for key, entry in self._services.items() if entry.token == token],
            [key for key, entry in self._checks.items() if entry.token == token],
        )

    def announce(self) -> None:
        """Notify the subscribers that a token or a check's definition might differ."""
        self._notify()

    def remove_service(self, service_id: str) -> bool:
        """Mark a service for removal from the catalog; return whether it existed.

        The caller must also remove the service's checks.
        """
        entry = self._services.get(service_id)
        if entry is None or entry.deleted:
            return False
        self._services[service_id] = ServiceEntry(
            entry.service, entry.token, deleted=True
        )
        self.service_ids.discard(service_id)
        self._marked_services[service_id] = None
        self._changed()
        return True

    def add_check(self, check: HealthCheck, now: float, token: str = "") -> None:
        """Add or replace a check, including its status and output."""
        if self.options.discard_check_output:
            check = replace(check, output="")
        old = self._checks.get(check.check_id)
        is_same = old is not None and (old.check, old.token) == (check, token)
        if old is not None and not old.deleted and is_same:
            return
        entry = CheckEntry(check, token)
        if check.status == "critical":
            entry.critical_since = now
            if old is not None and not old.deleted and old.critical_since is not None:
                entry.critical_since = old.critical_since
        self._checks[check.check_id] = entry
        self.check_ids.add(check.check_id)
        self._marked_checks[check.check_id] = None
        self._changed()

    def remove_check(self, check_id: str) -> bool:
        """Mark a check for removal from the catalog; return whether it existed."""
        entry = self._checks.get(check_id)
        if entry is None or entry.deleted:
            return False
        self._checks[check_id] = CheckEntry(entry.check, entry.token, deleted=True)
        self.check_ids.discard(check_id)
        self._marked_checks[check_id] = None
        self._changed()
        return True

    def expose_check(self, check_id: str, port: int) -> bool:
        """Set the proxy port through which a check is exposed; 0 means that it is not
        exposed.

        Return whether the port changed.
        """
        entry = self._checks.get(check_id)
        if entry is None or entry.deleted or entry.check.exposed_port == port:
            return False
        entry.check = replace(entry.check, exposed_port=port)
        entry.in_sync = False
        self._marked_checks[check_id] = None
        self._changed()
        return True

    def update_check(self, check_id: str, status: str, output: str, now: float) -> bool:
        """Record a check's status and output.

        Return whether the caller must trigger anti-entropy. If only the output changed,
        the sync to the catalog is deferred by 0.5 to 1.5 times
        ``check_update_interval``, so that checks with changing output do not cause
        constant writes. The first output of a failing check is not deferred, because a
        new check is already critical before it runs.
        """
        entry = self._checks.get(check_id)
        if entry is None or entry.deleted:
            return False
        if self.options.discard_check_output:
            output = ""
        old = entry.check
        if old.status == status and old.output == output:
            return False
        if status != "critical":
            entry.critical_since = None
        elif entry.critical_since is None:
            entry.critical_since = now
        entry.check = replace(old, status=status, output=output)
        interval = self.options.check_update_interval / SECOND
        entry.had_output |= bool(old.output)
        can_wait = entry.had_output or status == "passing"
        if old.status == status and interval > 0 and can_wait:
            started = entry.defer_until is None and entry.in_sync
            if started:
                entry.defer_until = now + interval / 2 + self.random.random() * interval
                self._deferred[check_id] = None
            if status != "passing":  # No alias check shows a passing check's output.
                self._notify_result(old.service_id)
            return started
        entry.defer_until = None
        entry.in_sync = False
        self._marked_checks[check_id] = None
        self.version += 1
        self._notify_result(old.service_id)
        return True

    def set_meta(self, meta: Mapping[str, str]) -> None:
        """Replace the node's metadata after a reload."""
        if dict(self.options.meta) != dict(meta):
            self.options.meta = meta
            self.node_in_sync = False

    def next_deferred(self) -> float | None:
        """Return the earliest time at which a check's changed output must be synced.

        Output changes are synced to the catalog after a delay. Return ``None`` if no
        such change is pending.
        """
        return min(
            (e.defer_until or 0.0 for _, e in self._deferred_checks()), default=None
        )

    def release_deferred(self, now: float) -> bool:
        """Mark checks as out of sync if the delay for syncing their output has ended.

        Return whether there were any such checks.
        """
        released = False
        for key, entry in self._deferred_checks():
            if entry.defer_until is not None and entry.defer_until <= now:
                entry.defer_until = None
                entry.in_sync = False
                self._marked_checks[key] = None
                released = True
        return released

    def _deferred_checks(self) -> list[tuple[str, CheckEntry]]:
        """Return the checks whose changed output is waiting to be synced to the
        catalog.

        Each item is a (check ID, entry) pair.
        """
        deferred = [
            (key, entry)
            for key in self._deferred
            if (entry := self._checks.get(key)) and entry.defer_until is not None
        ]
        self._deferred = dict.fromkeys(key for key, _ in deferred)
        return deferred

    def critical_for(self, now: float) -> Iterator[tuple[HealthCheck, float]]:
        """Yield each critical check with the number of seconds it has been critical."""
        for entry in list(self._checks.values()):
            if not entry.deleted and entry.critical_since is not None:
                yield entry.check, now - entry.critical_since

    def set_critical_since(self, check_id: str, since: float) -> None:
        """Correct the time at which a critical check has become critical."""
        if (entry := self._checks.get(check_id)) and entry.critical_since is not None:
            entry.critical_since = since

    def _changed(self) -> None:
        self.version += 1
        self._notify()

    def _notify(self) -> None:
        for callback in list(self.on_change):
            callback()

    def _notify_result(self, service_id: str) -> None:
        for callback in list(self.on_result.get(service_id, ())):
            callback()

    # -- tags that the catalog overrides

    def await_catalog_tags(self) -> None:
        """Keep the services that were loaded at startup from resetting their tags."""
        for entry in self._services.values():
            entry.awaits_tags = entry.service.enable_tag_override

    def catalog_tags(self) -> dict[str, list[str] | None]:
        """Return the tags that services have adopted from the catalog, by ID."""
        return {
            key: entry.service.tags
            for key, entry in self._services.items()
            if entry.has_catalog_tags
        }

    def restore_catalog_tags(self, tags: Mapping[str, list[str] | None]) -> None:
        """Show another process's ``catalog_tags`` until the catalog has been read."""
        for key, entry in self._services.items():
            if key in tags and entry.service.enable_tag_override:
                entry.service = replace(entry.service, tags=tags[key])
                entry.has_catalog_tags = True

    def awaiting_tags(self) -> list[ServiceEntry]:
        """Return the services that cannot be sent until their tags have been read."""
        return [entry for _, entry in self._stale()[0] if entry.awaits_tags]

    def retry_with_service(self, step: Step) -> bool:
        """Add the omitted service to a rejected check update, if it had one."""
        if not isinstance(step.args, RegisterRequest) or step.args.service:
            return False
        for entry, check in step.checks:
            if not entry.needs_service and self.service(check.service_id):
                entry.needs_service = True
                return True
        return False

    # -- synchronization

    def compare(
        self,
        node: Node | None,
        services: Iterable[NodeService],
        checks: Iterable[HealthCheck],
    ) -> None:
        """Mark the services and checks that differ from the catalog as out of sync.

        The arguments are the catalog's records for this node.
        """
        for _ in self.comparing(node, services, checks):
            pass

    def comparing(
        self,
        node: Node | None,
        services: Iterable[NodeService],
        checks: Iterable[HealthCheck],
    ) -> SlicedWork[None]:
        """Mark the records that differ from the catalog as out of sync, incrementally.

        This generator does the work of ``compare`` and yields regularly to let the
        event loop run. The local state can change while the generator is suspended.
        """
        own = self.options
        self.node_in_sync = (
            node is not None
            and node.id == own.node_id
            and node.address == own.address
            and (node.tagged_addresses or {}) == dict(own.tagged_addresses)
            and (node.meta or {}) == dict(own.meta)
            and (node.locality or None) == self._storable_locality()
        )
        remote_services = {service.id: service for service in services}
        remote_checks = {check.check_id: check for check in checks}
        for key, entry in list(self._services.items()):
            yield
            remote = remote_services.pop(key, None)
            if self._services.get(key) is not entry:
                continue
            if remote is None:
                if entry.deleted:
                    del self._services[key]
                # ACLs might only hide the service from the agent's token.
                entry.awaits_tags |= entry.in_sync and entry.service.enable_tag_override
                entry.in_sync = False
            elif entry.deleted:
                entry.in_sync = False
            else:
                self.compare_service(entry, remote)
        for key, remote in remote_services.items():
            if key != CONSUL_SERVICE_ID and key not in self._services:
                self._services[key] = ServiceEntry(remote, deleted=True)
        for key, entry in list(self._checks.items()):
            yield
            remote_check = remote_checks.pop(key, None)
            if self._checks.get(key) is not entry:
                continue
            if remote_check is None:
                if entry.deleted:
                    del self._checks[key]
                entry.in_sync = False
            else:
                entry.in_sync = not entry.deleted and _same_check(entry, remote_check)
                entry.denied &= not entry.in_sync
        for key, remote_check in remote_checks.items():
            if key != SERF_HEALTH and key not in self._checks:
                self._checks[key] = CheckEntry(remote_check, deleted=True)
        self._marked_services = dict.fromkeys(self._services)
        self._marked_checks = dict.fromkeys(self._checks)

    def compare_service(self, entry: ServiceEntry, remote: NodeService) -> None:
        """Adopt the catalog's tags, and record whether the service is in sync."""
        entry.adopt_tags(remote)
        entry.in_sync = _same_service(self._storable(entry.service), remote)
        entry.denied &= not entry.in_sync

    def steps(self) -> Iterator[Step]:
        """Yield the RPCs that sync the local state to the catalog, in order.

        Each RPC is built only when it is requested. The node's registration must finish
        before services or checks are registered.
        """
        services, checks = self._stale()
        for key, service in services:
            if service.deleted and not service.in_sync:
                yield self._drop_service(key, service)
        for key, check in checks:
            if check.deleted and not check.in_sync:
                yield self._drop_check(key, check)
        if not self.node_in_sync:
            yield Step(
                "Catalog.Register",
                self._registration(Identity.NODE),
                "node info",
                node=True,
            )
        for key, service in services:
            if self.needs_sync(service) and not service.awaits_tags:
                yield self._push_service(key, service)
        for key, check in checks:
            owner = self._services.get(check.check.service_id)
            if self.needs_sync(check) and not (owner and owner.awaits_tags):
                yield self._push_check(key, check)

    def needs_sync(self, entry: ServiceEntry | CheckEntry | None) -> bool:
        """Return whether a service or check entry is out of sync with the catalog.

        If ``entry`` is ``None``, return whether the node itself is out of sync.
        """
        if entry is None:
            return not self.node_in_sync
        if entry.in_sync:
            return False
        if isinstance(entry, ServiceEntry):
            return self._services.get(entry.service.id) is entry
        return self._checks.get(entry.check.check_id) is entry

    def unsynced(self) -> Iterator[ServiceEntry | CheckEntry | None]:
        """Yield the service and check entries that are out of sync with the catalog.

        ``None`` is yielded first if the node itself is out of sync.
        """
        if not self.node_in_sync:
            yield None
        services, checks = self._stale()
        for _, service in services:
            yield service
        for _, check in checks:
            yield check

    def _stale(
        self,
    ) -> tuple[list[tuple[str, ServiceEntry]], list[tuple[str, CheckEntry]]]:
        """Return the local services and checks that are out of sync with the catalog.

        The result is two lists of (ID, entry) pairs, one for services and one for
        checks. Only the entries that were marked as changed are examined.
        """
        services = [
            (key, service)
            for key in self._marked_services
            if (service := self._services.get(key)) and not service.in_sync
        ]
        self._marked_services = dict.fromkeys(key for key, _ in services)
        checks = [
            (key, check)
            for key in self._marked_checks
            if (check := self._checks.get(key)) and not check.in_sync
        ]
        self._marked_checks = dict.fromkeys(key for key, _ in checks)
        return services, checks

    def done(self, step: Step, *, denied: bool = False) -> None:
        """Mark the services and checks that a successful RPC has synced as in sync.

        A service or check that changed while the RPC was running stays out of sync.
        """
        if step.node:
            self.node_in_sync = True
        if isinstance(step.args, DeregisterRequest):
            self._forget(step)
            return
        for sent in filter(None, step.entries()):
            sent.denied = denied
        entry = step.service
        if entry is not None and entry.service is step.service_seen:
            entry.in_sync = True
        for check, seen in step.checks:
            check.needs_service = False
            if check.check is seen:
                check.in_sync = True
                check.defer_until = None

    def blocked(self, step: Step) -> bool:
        """Record that ACLs denied an RPC that syncs services or checks to the catalog.

        The affected records are not sent again until the next full comparison with the
        catalog. The exception is a denied deregistration, which is first retried once
        with the agent token. Returns whether the denial is final.
        """
        if isinstance(step.args, DeregisterRequest):
            # The registration token might have been deleted. Retry once with the agent
            # token, which may remove anything from its own node.
            fallback = self.options.token_for(Identity.DEREGISTRATION, "")
            is_last = step.args.token == fallback
            for entry in (step.service, *(check for check, _ in step.checks)):
                if entry is not None:
                    entry.token = ""
                    entry.in_sync = is_last
            return is_last
        self.done(step, denied=True)
        return True

    def _forget(self, step: Step) -> None:
        args = step.args
        assert isinstance(args, DeregisterRequest)
        if args.service_id and self._services.get(args.service_id) is step.service:
            del self._services[args.service_id]
        for check, _ in step.checks:
            key = check.check.check_id
            if self._checks.get(key) is check:
                del self._checks[key]

    def _storable(self, service: NodeService) -> NodeService:
        """Return a service in a form that every server in the cluster can store.

        The fields that a server lacks are removed, because the leader would otherwise
        reject the service and its health checks. Once all servers support the fields,
        the next full sync sends them.
        """
        return storable(self.older_servers, service)

    def _storable_locality(self) -> Locality | None:
        is_dropped = self.older_servers.find(field_since("Locality")) is not None
        return None if is_dropped else self.options.locality

    def _registration(self, identity: Identity, token: str = "") -> RegisterRequest:
        own = self.options
        return RegisterRequest(
            id=own.node_id,
            node=own.node,
            address=own.address,
            datacenter=own.datacenter,
            tagged_addresses=dict(own.tagged_addresses),
            node_meta=dict(own.meta),
            locality=self._storable_locality(),
            skip_node_update=self.node_in_sync,
            token=self.options.token_for(identity, token),
        )

    def _push_service(self, key: str, entry: ServiceEntry) -> Step:
        checks = tuple(
            (check, check.check)
            for check in self._checks.of(key).values()
            if not check.in_sync and not check.deleted and check.token == entry.token
        )
        args = replace(
            self._registration(Identity.REGISTRATION, entry.token),
            service=self._storable(entry.service),
            check=checks[0][1] if len(checks) == 1 else None,
            checks=[seen for _, seen in checks] if len(checks) > 1 else None,
        )
        return Step(
            "Catalog.Register",
            args,
            f"service: service={key}",
            service=entry,
            service_seen=entry.service,
            checks=checks,
        )

    def _push_check(self, key: str, entry: CheckEntry) -> Step:
        service = self.service(entry.check.service_id)
        if service and service.enable_tag_override and not entry.needs_service:
            service = None  # The catalog can have newer tags.
        args = replace(
            self._registration(Identity.REGISTRATION, entry.token),
            service=self._storable(service) if service else None,
            check=entry.check,
        )
        return Step(
            "Catalog.Register",
            args,
            f"check: check={key}",
            checks=((entry, entry.check),),
        )

    def _deregistration(self, token: str) -> DeregisterRequest:
        own = self.options
        token = own.token_for(Identity.DEREGISTRATION, token)
        return DeregisterRequest(node=own.node, datacenter=own.datacenter, token=token)

    def _drop_service(self, key: str, entry: ServiceEntry) -> Step:
        args = replace(self._deregistration(entry.token), service_id=key)
        # The servers remove the service's checks along with it.
        checks = self._checks.of(key).values()
        gone = tuple((check, check.check) for check in checks if check.deleted)
        what = f"service: service={key}"
        return Step("Catalog.Deregister", args, what, entry, checks=gone)

    def _drop_check(self, key: str, entry: CheckEntry) -> Step:
        args = replace(self._deregistration(entry.token), check_id=key)
        return Step(
            "Catalog.Deregister",
            args,
            f"check: check={key}",
            checks=((entry, entry.check),),
        )


def _same_service(ours: NodeService, other: NodeService) -> bool:
    return (
        _bare_service(ours) == _bare_service(other)
        and same_block(PROXY, ours.proxy, other.proxy)
        and same_block(CONNECT, ours.connect, other.connect)
    )


def _bare_service(service: NodeService) -> NodeService:
    """Normalize a service for comparison with the catalog's copy.

    The Raft indexes and the proxy and Connect settings are cleared, and empty
    collections become ``None``. Virtual IPs are removed, because the servers set them.
    """
    tagged = service.tagged_addresses
    if tagged:
        tagged = {
            tag: address
            for tag, address in tagged.items()
            if tag.partition(":")[0] != ASSIGNED_VIRTUAL
        }
    return replace(
        service,
        create_index=0,
        modify_index=0,
        tags=service.tags or None,
        meta=service.meta or None,
        tagged_addresses=tagged or None,
        ports=service.ports or None,
        locality=service.locality or None,
        proxy=None,
        connect=None,
    )


def _same_check(entry: CheckEntry, other: HealthCheck) -> bool:
    def bare(check: HealthCheck) -> HealthCheck:
        return replace(
            check,
            create_index=0,
            modify_index=0,
            service_tags=None,
            output="" if entry.defer_until is not None else check.output,
        )

    return bare(entry.check) == bare(other)
