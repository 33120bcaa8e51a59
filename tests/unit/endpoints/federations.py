"""A primary and a secondary datacenter that replicates from it."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import uuid
from random import Random

from acl_clusters import ROOT, token
from ca_clusters import eventually
from endpoints_fakes import Cluster, settle

from pyconsul.endpoints.context import AclOptions, ConnectOptions
from pyconsul.endpoints.leader.datacenter_id import DatacenterIdInitializer, identity_of
from pyconsul.state.snapshot import with_restore_id
from pyconsul.state.tables.declared import POLICIES, TOKENS
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest
from pyconsul.types.errors import UNKNOWN_METHOD_PREFIX, ConsulError


def data(cluster):
    """Return the identities of everything that a secondary replicates."""
    return {
        *(row.record.name for row in cluster.state.config_entries("").value),
        *(policy.id for policy in cluster.state.table(POLICIES).all()),
        *(one.accessor_id for one in cluster.state.table(TOKENS).all()),
    }


def roots(cluster):
    return {root.id for root in cluster.server.ca.roots()}


def snapshot(cluster):
    return list(cluster.state.snapshot().chunks())


class Federation:
    """Two servers, and a link with random delays between them."""

    def __init__(self, seed, acls, mesh):
        self.random = Random(seed)
        self.acls, self.mesh = acls, mesh
        self.replicates_tokens = True
        self.numbers = itertools.count(1)
        self.calls = set()
        self.primary = self.secondary = None
        self.after_reply = {}

    def cluster(self, saved=(), ca_config=None, is_old=False, **options):
        """Start a leader. With ``is_old``, it ignores the IDs, as Consul does."""
        cluster = Cluster(
            acl=AclOptions(
                enabled=self.acls,
                default_allow=False,
                initial_management=ROOT,
                replicates_tokens=self.replicates_tokens,
            ),
            connect=ConnectOptions(enabled=self.mesh, ca_config=ca_config or {}),
            **options,
        )
        cluster.is_old = is_old
        if is_old:
            routine = cluster.server.leader_routines.pop(0)
            assert isinstance(routine, DatacenterIdInitializer)
            cluster.server.replication._check_primary = None
        if saved:
            self.install(cluster, saved)
        cluster.server.wan = self
        cluster.server.replication.use_token(ROOT)
        cluster.log.lead(True)
        return cluster

    def install(self, cluster, saved):
        cluster.state.restore(saved)
        cluster.log.index = cluster.log.applied_index = 1000 * next(self.numbers)

    async def restore(self, saved):
        """Restore a snapshot in the primary, as an operator does."""
        if not self.primary.is_old:
            saved = with_restore_id(saved, str(uuid.uuid4()), 1000 * next(self.numbers))
        async with self.primary.server.restoring():
            await settle()
            self.install(self.primary, saved)
        self.primary.server.on_restored()
        await self.initialized()

    async def start_primary(self, saved=(), **options):
        if self.primary:
            self.primary.server.stop()
        self.primary = self.cluster(saved, **options)
        self.drop_connections()
        await self.initialized()

    async def initialized(self):
        # This link does not detect that a query has an index of the replaced state.
        await settle()
        await asyncio.sleep(0.003)
        await settle()
        self.drop_connections()
        if self.mesh:
            await eventually(self.primary.server.ca.roots)

    def start_secondary(self, is_old=False, primary="dc1", **ca_config):
        saved = ()
        if self.secondary:
            self.secondary.server.stop()
            saved = snapshot(self.secondary)
        self.secondary = self.cluster(
            saved, ca_config, is_old, datacenter="dc2", primary_datacenter=primary
        )

    def drop_connections(self):
        for call in self.calls:
            call.cancel()

    def call(self, method, args):
        return asyncio.ensure_future(self._forward(method, args))

    async def _forward(self, method, args):
        await asyncio.sleep(self.random.choice((0, 0, 0.002)))
        if self.primary.is_old and method == "Status.Identity":
            raise ConsulError(UNKNOWN_METHOD_PREFIX + method)
        call = asyncio.ensure_future(self.primary.ask(method, args))
        self.calls.add(call)
        call.add_done_callback(self.calls.discard)
        await asyncio.gather(call, return_exceptions=True)
        if call.cancelled():
            raise ConsulError("connection reset")
        if action := self.after_reply.pop(method, None):
            await action()
        return call.result()

    async def write(self, name=""):
        name = name or f"s{self.random.randrange(5)}"
        exists = name in data(self.primary)
        op, method = ("delete", "Delete") if exists else ("upsert", "Apply")
        entry = ConfigEntry(kind="service-defaults", name=name)
        request = ConfigEntryRequest(op=op, entry=entry, token=ROOT)
        await self.primary.ask(f"ConfigEntry.{method}", request)
        if self.acls:
            await token(self.primary, "")

    def statuses(self):
        return self.secondary.server.replication.status().copies

    async def converged(self):
        await eventually(
            lambda: (
                data(self.secondary) == data(self.primary)
                and (not self.mesh or roots(self.secondary) == roots(self.primary))
                and all(status.up_to_date for status in self.statuses())
            )
        )

    async def paused(self, kept):
        """Wait for an error with the new cluster's ID, and return that ID."""
        cluster_id = identity_of(self.primary.state).datacenter_id

        def is_reported():
            assert data(self.secondary) == kept
            return any(cluster_id in status.error for status in self.statuses())

        await asyncio.sleep(0.02)
        self.drop_connections()  # Queries that wait on the new cluster would time out.
        await eventually(is_reported)
        return cluster_id


@contextlib.asynccontextmanager
async def federation(seed=0, acls=True, mesh=True, **primary):
    wan = Federation(seed, acls, mesh)
    await wan.start_primary(**primary)
    wan.start_secondary(is_old=wan.primary.is_old)
    try:
        await wan.write("first")
        await wan.converged()
        yield wan
    finally:
        wan.primary.server.stop()
        wan.secondary.server.stop()
