"""Assign a virtual IP to each service in the mesh, on the leader.

The leader chooses an address before it proposes a registration, and puts it into the
registration as the tagged address ``consul-virtual``. Applying a registration therefore
has the same effect on every server of every version. A config entry's services also get
their addresses before the entry is proposed. A background task covers the rest:
replicated config entries, instances that an older leader registered, and addresses that
are no longer needed.

The background task never rewrites a stored instance, so an instance can lack the tagged
address until its next registration. DNS and proxies read the table of virtual IPs.

Addresses are counted upwards and are not reused, so a cached DNS response never leads
to another service.

Consul 1.11 and later compute addresses while they apply the log. Once such a server
joins, the leader hands the table over to ``state/tables/virtual_ip_rules.py``.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from itertools import islice

import msgspec
from msgspec.structs import replace

from pyconsul.endpoints.context import Log
from pyconsul.endpoints.server_features import OlderServers
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Tasks, wait_for_event
from pyconsul.lib.timeslice import SlicedWork, await_sliced
from pyconsul.mesh.virtual_range import OFFSET_MAX, VirtualRange
from pyconsul.state import commands
from pyconsul.state.store import StateStore
from pyconsul.state.tables.config_entries import configured_services
from pyconsul.state.tables.virtual_ips import (
    ADDRESSED_KINDS,
    ENABLED_KEY,
    GATEWAYS_KEY,
    HANDED_OVER,
    encode_change,
    mesh_name,
)
from pyconsul.types.catalog_keys import ServiceKey, service_key
from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.errors import ConsulError
from pyconsul.types.records import NodeService, ServiceAddress
from pyconsul.types.tagged_addresses import (
    ASSIGNED_VIRTUAL,
    VIRTUAL,
    receives_mesh_traffic,
)
from pyconsul_support.limits import Limit

ADDRESSES_MAX = Limit(100_000, "virtual_ips")
"""Services that have a virtual IP; additional services get none."""
RELEASE_AFTER_S = 24 * 3600.0
"""How long an unused address is kept, so that it survives outages and migrations."""

_log = logging.getLogger("server.virtual_ips")
_CONSUL_METADATA = {
    # Without this key, Consul silently rejects the commands that change one intention.
    "intention-format": "config-entry",
    GATEWAYS_KEY: HANDED_OVER,
    ENABLED_KEY: HANDED_OVER,
}
_BATCH = 100
_PAUSE_S = 1.0
_PAUSE_PER_INSTANCE_S = 0.001  # This keeps the scans below 1% of a core.
_RETRY_S = 10.0
_IDLE_S = 3600.0


class _Survey(msgspec.Struct):
    """The services that need a virtual IP, and the addresses that are already in use.

    One scan of the mesh's services fills in this record. Service names that are used as
    keys are in lower case.
    """

    wanted: dict[ServiceKey, str] = msgspec.field(default_factory=dict[ServiceKey, str])
    """The services that need an address, with their names as registered."""
    tagged: dict[ServiceKey, int] = msgspec.field(default_factory=dict[ServiceKey, int])
    """The virtual IP that each service can recover from its instances' tagged address.

    Each IP is stored as its offset in the range.
    """
    contested: set[int] = msgspec.field(default_factory=set[int])
    """The offsets in ``tagged`` that several services claim, and none recovers."""
    manual: dict[int, ServiceKey] = msgspec.field(default_factory=dict[int, ServiceKey])
    """Maps each IP that a user set as the tagged address ``virtual`` to its service.

    Each IP is stored as its offset in the range.
    """
    instances: int = 0


class VirtualIPAllocator:
    """The leader routine that assigns and releases virtual IPs.

    Nothing is assigned while a server runs Consul 1.10 or older, or pyconsul 0.1,
    because that server could not resolve the addresses.
    """

    def __init__(
        self,
        log: Log,
        state: StateStore,
        older_servers: OlderServers,
        now: Callable[[], float],
    ) -> None:
        self._log = log
        self._state = state
        self._older_servers = older_servers
        self._now = now
        self._tasks = Tasks()
        self._changed = asyncio.Event()
        self._proposed: dict[ServiceKey, int] = {}
        self._last = 0
        self._manual: dict[int, ServiceKey] | None = None  # None until the first scan
        self._unused_since: dict[ServiceKey, float] = {}

    def tag(self, service: NodeService) -> NodeService:
        """Return the service with its virtual IP added to its ``TaggedAddresses``.

        A ``consul-virtual`` tag that the client sent is replaced or removed. A service
        outside the mesh is returned unchanged. The caller must already have authorized
        the registration. If the service has no virtual IP yet, this method immediately
        proposes one to Raft, so the assignment is applied before the registration.
        """
        if not receives_mesh_traffic(service):
            return service
        if self._state.virtual_ips.follows_consul:
            return _tagged(service, "")
        name = mesh_name(service)
        offset = self._offset(name) if name else 0
        addresses = self._state.virtual_ips.range
        if self._manual is not None:
            self._manual.update(_manual_offsets(service, addresses))
            is_due = name and not offset and not self._older_servers.find()
            if is_due and (offset := self._next_offset(name)):
                self._propose({name: offset})
        return _tagged(service, addresses.address(offset) if offset else "")

    def assign(self, entry: ConfigEntry) -> None:
        """Assign virtual IPs to the services of a config entry before it is written.

        If the background scan assigned them later, the blocking queries for these
        services' discovery chains would wake a second time.
        """
        if entry.kind not in ADDRESSED_KINDS or self._manual is None:
            return
        if self._older_servers.find() or self._state.virtual_ips.follows_consul:
            return
        assign = {
            name: offset
            for name in configured_services(entry)
            if not self._offset(name) and (offset := self._next_offset(name))
        }
        if assign:
            self._propose(assign)

    def hand_over(self, *, is_newcomer: bool) -> asyncio.Future[None] | None:
        """Switch to Consul's rules, for a Consul 1.11 or later server or for an import.

        A newcomer can be added to Raft when the future completes. Returns ``None`` if
        there is nothing to wait for.
        """
        table = self._state.virtual_ips
        was_handed_over = table.setting(ENABLED_KEY) == HANDED_OVER
        if table.follows_consul and not (is_newcomer and was_handed_over):
            return None
        if self._older_servers.find((1, 11)):
            return None  # That server could not read the snapshots.
        return self._tasks.start(self._hand_over(is_newcomer))

    async def _hand_over(self, is_newcomer: bool) -> None:
        if not self._state.virtual_ips.follows_consul:
            for key, value in _CONSUL_METADATA.items():
                body = {"Op": "upsert", "Entry": {"Key": key, "Value": value}}
                await self._log.propose(
                    commands.encode_plain(commands.SYSTEM_METADATA, body)
                )
            _log.info("virtual IPs now follow Consul's rules")
        if is_newcomer:
            # Consul would skip the earlier assignments if it replayed the log.
            await self._log.discard_log()

    def start(self) -> None:
        """Start or restart the background task."""
        self.stop()
        self._tasks.start(self._run())

    def stop(self) -> None:
        """Cancel the background task and stop assigning addresses."""
        self._tasks.cancel()
        self._manual = None
        self._proposed, self._unused_since, self._last = {}, {}, 0

    def fire(self) -> None:
        """Schedule a scan, because a service or a config entry changed."""
        self._changed.set()

    # -- offsets

    def _offset(self, name: str) -> int:
        assigned = self._state.virtual_ips.find(service_key(name))
        return self._proposed.get(service_key(name)) or (
            assigned.offset if assigned else 0
        )

    def _next_offset(self, name: str) -> int:
        """Reserve the next virtual IP for a service, and return its offset.

        Return 0 if no address is left.
        """
        table = self._state.virtual_ips
        offset = max(self._last, table.last) + 1
        while offset in (self._manual or ()):
            offset += 1
        count = len(table.by_key) + len(self._proposed)
        if ADDRESSES_MAX.is_full(count) or offset > table.range.offset_max:
            return 0
        self._last = self._proposed[service_key(name)] = offset
        return offset

    def _propose(
        self, assign: dict[str, int], release: Iterable[str] = ()
    ) -> asyncio.Future[object]:
        proposed = self._proposed

        def done(future: asyncio.Future[object]) -> None:
            if not future.cancelled():
                future.exception()  # The next scan repeats a failed assignment.
            for name, offset in assign.items():
                if proposed.get(service_key(name)) == offset:
                    del proposed[service_key(name)]

        future = self._log.propose(encode_change(assign, [*release]))
        future.add_done_callback(done)
        return future

    # -- the background task

    async def _run(self) -> None:
        assignment = Operation(
            "virtual-ips",
            "failed to assign virtual IPs",
            log=_log,
            reveals="service peering",
        )
        had_older_server = False
        while not self._state.virtual_ips.follows_consul:
            if self._older_servers.find():
                had_older_server = True
                await asyncio.sleep(_RETRY_S)
                continue
            self._changed.clear()
            cells = self._state.virtual_ip_users().cells
            for cell in cells:
                cell.subscribe(self)
            try:
                if had_older_server:
                    await self._repeat_assignments()
                    had_older_server = False
                count = await self._reconcile()
                assignment.succeeded()
                await asyncio.sleep(_PAUSE_S + count * _PAUSE_PER_INSTANCE_S)
                await wait_for_event(self._changed, _IDLE_S)
            except ConsulError as error:
                assignment.failed(error)
                await asyncio.sleep(_RETRY_S)
            finally:
                for cell in cells:
                    cell.unsubscribe(self)

    async def _repeat_assignments(self) -> None:
        """Write all virtual IP assignments to the Raft log again.

        This repairs servers that lost the assignments. A server loses them when it
        installs a snapshot from a leader that does not support virtual IPs.
        """
        for batch in _batches([*self._state.virtual_ips.by_key.values()]):
            await self._propose({row.name: row.offset for row in batch if not row.peer})

    async def _reconcile(self) -> int:
        """Assign and release virtual IPs to match the mesh.

        Return the number of mesh instances.
        """
        survey = await await_sliced(self._survey())
        self._last = max(self._last, *survey.tagged.values(), 0)
        self._manual = survey.manual
        for batch in _batches(await await_sliced(self._lacking(survey))):
            chosen = {name: self._choose(name, survey) for name in batch}
            if assign := {name: offset for name, offset in chosen.items() if offset}:
                await self._propose(assign)
        for batch in _batches(await await_sliced(self._expired(survey))):
            await self._propose({}, batch)
        return survey.instances

    def _survey(self) -> SlicedWork[_Survey]:
        survey, table = _Survey(), self._state.virtual_ips
        claimants: dict[int, ServiceKey] = {}
        for name in self._state.virtual_ip_users().value:
            survey.wanted[service_key(name)] = name
        for service in self._state.mesh_instances():
            survey.instances += 1
            survey.manual.update(_manual_offsets(service, table.range))
            if name := mesh_name(service):
                survey.wanted[service_key(name)] = name
            # An older leader stores any tag that a client sends. Such a tag must not
            # revive a released address, exhaust the range or take another's address.
            if name and table.find(service_key(name)) is None:
                offset = _tag_offset(service, ASSIGNED_VIRTUAL, table.range)
                if table.last < offset < OFFSET_MAX // 2:
                    survey.tagged[service_key(name)] = offset
                    if claimants.setdefault(offset, service_key(name)) != service_key(
                        name
                    ):
                        survey.contested.add(offset)
            yield
        return survey

    def _lacking(self, survey: _Survey) -> SlicedWork[list[str]]:
        names: list[str] = []
        for name in survey.wanted.values():
            if not _is_usable(self._offset(name), name, survey):
                names.append(name)
            yield
        return names

    def _choose(self, name: str, survey: _Survey) -> int:
        """Return the virtual IP to assign to a service, as an offset in the range.

        Return 0 if nothing should be assigned.

        If ``survey`` shows that the service's instances already carry a free virtual
        IP, that address is reused. This case occurs after a server without virtual IP
        support was the leader, because its snapshots lack the table of assignments.
        """
        if _is_usable(self._offset(name), name, survey):
            return 0  # A registration assigned it after the scan.
        offset = survey.tagged.get(service_key(name), 0)
        if (
            _is_usable(offset, name, survey)
            and offset not in survey.contested
            and not self._state.virtual_ips.is_taken(offset)
            and offset not in self._proposed.values()
        ):
            self._proposed[service_key(name)] = offset
            return offset
        return self._next_offset(name)

    def _expired(self, survey: _Survey) -> SlicedWork[list[str]]:
        now, before = self._now(), self._unused_since
        self._unused_since = unused = dict[ServiceKey, float]()
        for key, row in [*self._state.virtual_ips.by_key.items()]:
            if key not in survey.wanted and not row.peer:
                unused[key] = before.get(key, now)
            yield
        return [key for key, at in unused.items() if now - at >= RELEASE_AFTER_S]


def _is_usable(offset: int, name: str, survey: _Survey) -> bool:
    """Return whether the service ``name`` can have the virtual IP at ``offset``.

    It cannot if ``offset`` is 0, or if a user chose that address for another service.
    """
    return bool(offset) and survey.manual.get(offset, service_key(name)) == service_key(
        name
    )


def _tag_offset(service: NodeService, tag: str, addresses: VirtualRange) -> int:
    tagged = (service.tagged_addresses or {}).get(tag)
    return addresses.offset_of(tagged.address) if tagged is not None else 0


def _manual_offsets(
    service: NodeService, addresses: VirtualRange
) -> dict[int, ServiceKey]:
    offset = _tag_offset(service, VIRTUAL, addresses)
    return (
        {offset: service_key(mesh_name(service) or service.service)} if offset else {}
    )


def _tagged(service: NodeService, address: str) -> NodeService:
    """Return ``service`` with a virtual IP as a tagged address.

    If ``address`` is empty, the tagged address is removed.
    """
    tags = {**(service.tagged_addresses or {})}
    if address:
        tags[ASSIGNED_VIRTUAL] = ServiceAddress(address=address, port=service.port)
    elif tags.pop(ASSIGNED_VIRTUAL, None) is None:
        return service
    return replace(service, tagged_addresses=tags or None)


def _batches[T](items: list[T]) -> Iterable[list[T]]:
    rest = iter(items)
    return iter(lambda: [*islice(rest, _BATCH)], [])
