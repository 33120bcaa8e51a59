"""Validate a peer's resources and write them to the state store through Raft."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from pyconsul.endpoints.context import Context
from pyconsul.endpoints.peering.exports import local_trust_domain
from pyconsul.endpoints.peering.import_budget import ImportBudget
from pyconsul.endpoints.peering.status import PeerStatus
from pyconsul.lib.protobuf_structs import decode_untrusted
from pyconsul.lib.timeslice import SlicedWork, await_sliced
from pyconsul.peering import tokens
from pyconsul.peering.core import Resource
from pyconsul.peering.instances import (
    SIDECAR_SUFFIX,
    decode_names,
    decode_service,
    describe_instance,
)
from pyconsul.peering.messages import ResourceType, Strings
from pyconsul.state import commands
from pyconsul.state.tables.catalog import Catalog, metadata_problem
from pyconsul.state.tables.peerings import PEERINGS, TRUST_BUNDLES, encode_command
from pyconsul.types.catalog_keys import NodeKey, Scope
from pyconsul.types.errors import CommandError, ConsulError
from pyconsul.types.messages import DeregisterRequest, RegisterRequest
from pyconsul.types.peering.commands import PeeringWrite, TrustBundleWrite
from pyconsul.types.peering.records import Peering, TrustBundle
from pyconsul.types.records import CheckServiceNode, HealthCheck, Node, NodeService
from pyconsul.types.tagged_addresses import ASSIGNED_VIRTUAL

_QUEUED_BYTES_MIN = 512
_BATCH_BYTES = 64 << 10
_COMMANDS_IN_FLIGHT = 64
"""Raft applies a batch without interruption, which stalls the event loop."""
_SMALL_RESOURCE_FIELDS_MAX = 1024

Acknowledge = Callable[[Resource, str], None]
_Command = tuple[str, bytes]
"""A Raft command, after the ID of the resource that it belongs to."""


class _Queued(NamedTuple):
    resource: Resource
    acknowledge: Acknowledge

    @property
    def size(self) -> int:
        return len(self.resource.body) + _QUEUED_BYTES_MIN


class _Skipped:
    """The instances of one service that are not imported."""

    def __init__(self) -> None:
        self._count = 0
        self._first = ""

    def add(self, problem: object, count: int = 1) -> None:
        self._count += count
        self._first = self._first or str(problem)

    def describe(self) -> str:
        noun = "instance" if self._count == 1 else "instances"
        return f"skipped {self._count} {noun}: {self._first}" if self._count else ""


class Importer:
    """Applies the resources of one peer, in order. It outlives the peer's streams.

    ``lock`` serializes the changes to peerings and trust bundles.
    """

    def __init__(self, server: Context, status: PeerStatus, lock: asyncio.Lock) -> None:
        self._server = server
        self._status = status
        self._lock = lock
        self._scope = Scope(status.name)
        self._queue: dict[tuple[ResourceType, str], _Queued] = {}
        self._wake = asyncio.Event()
        self._budget: ImportBudget | None = None
        """``None`` if it must be counted again from the state store."""
        self.queued_bytes = 0
        self.limit = server.options.peering_import_bytes

    @property
    def _catalog(self) -> Catalog:
        return self._server.state.catalog(self._scope)

    def submit(self, resource: Resource, acknowledge: Acknowledge) -> None:
        """Queue a resource, replacing an older version that is still waiting."""
        is_service = resource.type == ResourceType.SERVICE
        key = resource.type, resource.id.lower() if is_service else ""
        if (old := self._queue.pop(key, None)) is not None:
            self.queued_bytes -= old.size
            old.acknowledge(old.resource, "")
        queued = self._queue[key] = _Queued(resource, acknowledge)
        self.queued_bytes += queued.size
        self._wake.set()

    def clear(self) -> None:
        """Drop the queue, because the next stream sends everything again."""
        self._queue, self.queued_bytes = {}, 0

    async def run(self) -> None:
        """Apply resources until cancelled; raises ``ConsulError`` if Raft fails."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            while batch := self._next_batch():
                resources = [queued.resource for queued in batch]
                if resources[0].type == ResourceType.SERVICE:
                    problems = await self._apply_services(resources)
                else:
                    problems = {resources[0].id: await self._apply_other(resources[0])}
                for resource, acknowledge in batch:
                    problem = problems.get(resource.id, "")
                    self._status.report(f"import of {resource.id!r}", problem)
                    acknowledge(resource, problem)

    def _next_batch(self) -> list[_Queued]:
        """Remove and return consecutive services, or one resource of another type."""
        keys: list[tuple[ResourceType, str]] = []
        size = 0
        for key, queued in self._queue.items():
            is_service = key[0] == ResourceType.SERVICE
            if is_service or not keys:
                keys.append(key)
                size += queued.size
            if not is_service or size >= _BATCH_BYTES:
                break
        self.queued_bytes -= size
        return [self._queue.pop(key) for key in keys]

    async def _apply_other(self, resource: Resource) -> str:
        """Apply a resource that is not a service, and return its problem, if any."""
        try:
            if resource.type == ResourceType.SERVICE_LIST:
                names = await await_sliced(decode_names(resource.body))
                await self.retain(names)
                return ""
            async with self._lock:
                peering = self._server.state.table(PEERINGS).find(self._scope.peer)
                if peering is None or not peering.is_active:
                    return ""
                try:
                    if resource.type == ResourceType.TRUST_BUNDLE:
                        command = self._bundle_write(peering, resource.body)
                    else:
                        command = _addresses_write(peering, resource.body)
                except ConsulError as error:
                    return str(error)
                if command is not None:
                    await self._server.log.propose(encode_command(command))
        except (ValueError, CommandError) as error:
            return str(error)
        return ""

    def _bundle_write(self, peering: Peering, body: bytes) -> TrustBundleWrite | None:
        sent = decode_untrusted(body, TrustBundle, _SMALL_RESOURCE_FIELDS_MAX)
        domain, state = sent.trust_domain.lower(), self._server.state
        if not tokens.is_dns_name(domain):
            raise ConsulError("the trust domain is invalid")
        expected = tokens.trust_domain_of(peering.peer_server_name)
        if expected not in ("", domain):
            raise ConsulError(f"the trust domain {domain} differs from the token's")
        check_trust_domain(self._server, domain, peering.name)
        tokens.check_roots(sent.root_pems or [])
        old = state.table(TRUST_BUNDLES).find(self._scope.peer) or TrustBundle()
        is_stored = (old.trust_domain, old.root_pems) == (domain, sent.root_pems)
        if is_stored and peering.peer_ca_pems == sent.root_pems:
            return None
        bundle = TrustBundle(
            trust_domain=domain, peer_name=peering.name, root_pems=sent.root_pems
        )
        return TrustBundleWrite(bundle=bundle)

    # -- services

    async def _apply_services(self, resources: list[Resource]) -> dict[str, str]:
        """Apply services and return, by ID, why one is not imported in full."""
        problems: dict[str, str] = {}
        # Until the batch is applied, the budget differs from the state store.
        budget, self._budget = self._budget, None
        if budget is None:
            budget = ImportBudget(self._scope, self.limit)
            await await_sliced(budget.load(self._catalog))
        services = await await_sliced(self._decode(resources, budget, problems))
        failures: dict[str, str] = {}
        has_proxies = any(new[0].service.kind for new in services.values() if new)
        # Only Consul's rules give virtual IPs to the services of peers.
        allocator = self._server.virtual_ips
        if has_proxies and (switch := allocator.hand_over(is_newcomer=False)):
            await switch
        # Registrations come first, so that a service is never empty in between. Each
        # step reads the result of the last, because an ID can move between services.
        await self._commit(self._registrations(services), failures)
        nodes: set[NodeKey] = set()
        await self._commit(self._removals(services, nodes), failures)
        await self._commit(self._empty_nodes(nodes, budget), failures)
        if not failures:
            self._budget = budget
        return problems | failures

    async def retain(self, names: Sequence[str]) -> None:
        """Remove all imported services except those with these names."""
        unlisted = await await_sliced(self._unlisted(names))
        budget, self._budget = self._budget, None
        if budget is not None:
            for name in unlisted:
                budget.release_service(self._scope.service_key(name))
        await self._commit(self._removals(unlisted, set()), {})
        await self._commit(self._empty_nodes([*self._catalog.nodes], budget), {})
        self._budget = budget
        self._status.imported = [*names]

    def _unlisted(
        self, names: Sequence[str]
    ) -> SlicedWork[dict[str, list[CheckServiceNode]]]:
        groups = self._catalog.groups
        unlisted = {key: group.name for key, group in groups.items()}
        for name in names:
            unlisted.pop(self._scope.service_key(name), None)
            unlisted.pop(self._scope.service_key(name + SIDECAR_SUFFIX), None)
            yield
        return {name: [] for name in unlisted.values()}

    def _decode(
        self, resources: list[Resource], budget: ImportBudget, problems: dict[str, str]
    ) -> SlicedWork[dict[str, list[CheckServiceNode]]]:
        services: dict[str, list[CheckServiceNode]] = {}
        for _, name, body, _ in resources:
            skipped = _Skipped()
            try:
                services[name] = yield from self._admit(name, body, budget, skipped)
                problems[name] = skipped.describe()
            except ValueError as error:
                problems[name] = str(error)
        return services

    def _admit(
        self, name: str, body: bytes, budget: ImportBudget, skipped: _Skipped
    ) -> SlicedWork[list[CheckServiceNode]]:
        """Return the instances of a service to import; raises ``ValueError``."""
        scope = self._scope
        sent = yield from decode_service(
            name, body, scope.peer, skipped.add, self.limit
        )
        valid: list[CheckServiceNode] = []
        known: list[CheckServiceNode] = []
        for instance in sent:
            node, service = instance.node.node, instance.service
            if problem := metadata_problem(service.meta or {}):
                skipped.add(f"{describe_instance(node, service.id)}: {problem}")
            else:
                valid.append(instance)
                if self._catalog.get_service(scope.node_key(node), service.id):
                    known.append(instance)
            yield
        try:
            yield from budget.reserve(name, valid)
        except ValueError as error:
            # At the limit, the imported instances must still follow their health.
            yield from budget.reserve(name, known)
            skipped.add(error, len(valid) - len(known))
            return known
        return valid

    def _registrations(
        self, services: dict[str, list[CheckServiceNode]]
    ) -> Iterable[_Command | None]:
        # The state does not show the earlier commands of the same batch yet.
        written: dict[NodeKey, Node] = {}
        for name, instances in services.items():
            for instance in instances:
                node, service, catalog = instance.node, instance.service, self._catalog
                key = self._scope.node_key(node.node)
                if (
                    _is_same(written.get(key) or catalog.get_node(key), node)
                    and _is_same(catalog.get_service(key, service.id), service)
                    and all(
                        _is_same(catalog.get_check(key, check.check_id), check)
                        for check in instance.checks
                    )
                ):
                    yield None
                    continue
                written[key] = node
                request = RegisterRequest(
                    datacenter=node.datacenter,
                    id=node.id,
                    node=node.node,
                    address=node.address,
                    tagged_addresses=node.tagged_addresses,
                    node_meta=node.meta,
                    locality=node.locality,
                    service=service,
                    checks=instance.checks or None,
                    peer_name=self._scope.peer,
                )
                yield name, commands.encode_register(request)

    def _removals(
        self, services: dict[str, list[CheckServiceNode]], nodes: set[NodeKey]
    ) -> Iterable[_Command | None]:
        """Yield the commands for what is no longer exported, and collect its nodes."""
        for name, instances in services.items():
            wanted = {(i.node.node.lower(), i.service.id.lower()): i for i in instances}
            group = self._catalog.groups.get(self._scope.service_key(name))
            for stored in [*group.members.values()] if group else ():
                entry, service_id = stored.node_entry, stored.svc.id
                node = entry.node.node
                instance = wanted.get((node.lower(), service_id.lower()))
                if instance is None:
                    nodes.add(entry.key)
                    yield name, self._deregister(node, service_id=service_id)
                    continue
                kept = [check.check_id.lower() for check in instance.checks]
                for check in entry.checks_of(service_id):
                    if check.check_id.lower() not in kept:
                        yield name, self._deregister(node, check_id=check.check_id)
                yield None

    def _empty_nodes(
        self, keys: Iterable[NodeKey], budget: ImportBudget | None
    ) -> Iterable[_Command | None]:
        for key in keys:
            entry = self._catalog.nodes.get(key)
            is_empty = entry is not None and not entry.instances
            if is_empty and budget is not None:
                budget.release_node(key)
            yield (
                ("", self._deregister(entry.node.node)) if entry and is_empty else None
            )

    def _deregister(self, node: str, service_id: str = "", check_id: str = "") -> bytes:
        request = DeregisterRequest(
            node=node,
            service_id=service_id,
            check_id=check_id,
            peer_name=self._scope.peer,
        )
        return commands.encode_deregister(request)

    async def _commit(
        self, steps: Iterable[_Command | None], problems: dict[str, str]
    ) -> None:
        """Propose commands in batches. ``None`` marks a step that needs no command."""
        remaining = iter(steps)

        def next_batch() -> SlicedWork[list[_Command]]:
            batch: list[_Command] = []
            for step in remaining:
                if step is not None:
                    batch.append(step)
                    if len(batch) == _COMMANDS_IN_FLIGHT:
                        break
                yield
            return batch

        while batch := await await_sliced(next_batch()):
            marked = self._server.older_servers.marked
            results = await asyncio.gather(
                *(self._server.log.propose(marked(command)) for _, command in batch),
                return_exceptions=True,
            )
            for (name, _), result in zip(batch, results, strict=True):
                if isinstance(result, CommandError):
                    problems[name] = str(result)
                elif isinstance(result, BaseException):
                    raise result


def check_trust_domain(server: Context, domain: str, peer: str) -> None:
    """Raise ``ConsulError`` if this cluster or another peer has a trust domain."""
    state = server.state
    if domain == local_trust_domain(state).value:
        raise ConsulError(f"the trust domain {domain} is that of this cluster")
    bundles = state.table(TRUST_BUNDLES)
    for other in state.table(PEERINGS).all():
        bundle = bundles.find(other.name.lower())
        if other.name != peer and bundle and bundle.trust_domain.lower() == domain:
            raise ConsulError(
                f'the trust domain {domain} is that of the peer "{other.name}"'
            )


def _addresses_write(peering: Peering, body: bytes) -> PeeringWrite | None:
    addresses = decode_untrusted(body, Strings, _SMALL_RESOURCE_FIELDS_MAX).values
    if not addresses or addresses == peering.peer_server_addresses:
        return None
    tokens.check_addresses(addresses)
    return PeeringWrite(peering=replace(peering, peer_server_addresses=addresses))


def _is_same[R: (Node, NodeService, HealthCheck)](
    stored: R | None, imported: R
) -> bool:
    """Return whether two records differ only in what this cluster adds to them."""
    if stored is None:
        return False
    if isinstance(stored, NodeService) and stored.kind and stored.tagged_addresses:
        tagged = dict(stored.tagged_addresses)
        tagged.pop(ASSIGNED_VIRTUAL, None)
        stored = replace(stored, tagged_addresses=tagged or None)
    return replace(stored, create_index=0, modify_index=0) == imported
