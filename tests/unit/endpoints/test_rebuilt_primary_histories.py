"""A secondary follows its own primary, and keeps its data from a new cluster."""

import asyncio
import contextlib
import itertools
import os
import time
import uuid
from random import Random

import idle_time
import pytest
from endpoints_fakes import Cluster, settle
from scale import scaled
from test_endpoints_acl import ROOT, token
from test_endpoints_ca_secondary import eventually

from pyconsul.endpoints.context import AclOptions, ConnectOptions
from pyconsul.endpoints.federation import replication
from pyconsul.endpoints.leader.datacenter_id import DatacenterIdInitializer, identity_of
from pyconsul.mesh.certificates import make_root
from pyconsul.mesh.settings import Settings
from pyconsul.state.snapshot import with_restore_id
from pyconsul.state.tables.declared import POLICIES, TOKENS
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest
from pyconsul.types.errors import UNKNOWN_METHOD_PREFIX, ConsulError

SEEDS = int(os.environ.get("REBUILD_SEEDS", scaled(16, 200, quick=8)))
pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(replication, "RETRY_MIN_S", 0.002)
    monkeypatch.setattr(replication, "RETRY_MAX_S", 0.004)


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


def old_root():
    root = make_root("other.consul", Settings(), 1, time.time_ns() - 10**15)
    return {"private_key": root.private_key, "root_cert": root.certificate}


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


async def rebuild(wan, backups):
    """Replace the primary with a new cluster, and then restore or accept that."""
    random, kept, kept_roots = wan.random, data(wan.secondary), roots(wan.secondary)
    await wan.start_primary()
    new_id = await wan.paused(kept)
    for _ in range(random.randrange(4)):
        match random.randrange(4):
            case 0:
                await wan.write()
            case 1:
                wan.start_secondary()
            case 2:
                await wan.start_primary(snapshot(wan.primary))
            case 3:
                await wan.start_primary(ca_config=random.choice((None, old_root())))
        new_id = await wan.paused(kept)
    assert roots(wan.secondary) == kept_roots
    if random.random() < 0.3:
        wan.start_secondary(cluster_id=new_id)
    else:
        await wan.restore(random.choice(backups))


@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_secondary_follows_its_primary_and_no_new_cluster(seed):
    async def main():
        acls, mesh, is_old = (bool(seed & bit) for bit in (1, 2, 4))
        async with federation(seed, acls, mesh, is_old=is_old) as wan:
            random, backups, knows_id = wan.random, [], False
            for _ in range(scaled(10, 10, quick=5)):
                backups.append(snapshot(wan.primary))
                knows_id |= not (wan.primary.is_old or wan.secondary.is_old)
                step = random.randrange(7)
                print(f"{step=} {wan.mesh=} {wan.primary.is_old=} {knows_id=}")
                match step:
                    case 0:  # An election, an upgrade or a rollback.
                        is_old = random.random() < 0.3
                        await wan.start_primary(backups[-1], is_old=is_old)
                    case 1:
                        wan.start_secondary(is_old=random.random() < 0.3)
                    case 2:
                        wan.mesh = not wan.mesh
                        await wan.start_primary(backups[-1], is_old=wan.primary.is_old)
                        wan.start_secondary(wan.secondary.is_old)
                    case 3 | 4:
                        await wan.restore(random.choice(backups))
                    case _ if knows_id or wan.mesh:
                        wan.start_secondary()
                        await rebuild(wan, backups)
                    case _:  # The secondary cannot recognize this snapshot migration.
                        await wan.start_primary()
                        await wan.converged()
                        await wan.restore(backups[-1])
                await wan.write()
                await wan.converged()

    idle_time.run(main())


async def answer_waiting_queries_from_a_new_cluster(wan):
    new = wan.cluster()
    await eventually(lambda: len(wan.calls) == len(wan.statuses()))
    await settle()
    old, wan.primary = wan.primary, new
    new.log.index = new.log.applied_index = 500  # The index does not go back.
    await wan.write("unrelated")
    wan.install(old, snapshot(new))
    old.server.stop()


async def test_a_blocking_query_that_is_retried_on_the_new_cluster_is_not_applied():
    async with federation(acls=False, mesh=False) as wan:
        kept = data(wan.secondary)
        await answer_waiting_queries_from_a_new_cluster(wan)
        await wan.paused(kept)


async def test_a_list_from_just_before_the_restore_is_not_applied():
    async with federation(acls=False, mesh=False) as wan:
        backup = snapshot(wan.primary)
        wan.after_reply["ConfigEntry.ListAll"] = lambda: wan.restore(backup)
        await answer_waiting_queries_from_a_new_cluster(wan)
        await eventually(lambda: "first" in data(wan.primary))
        await wan.write("second")
        await wan.converged()
        assert b"unrelated" not in b"".join(wan.secondary.log.commands)


async def test_a_cluster_id_that_every_datacenter_sets_accepts_no_new_cluster():
    fixed = {"cluster_id": str(uuid.uuid4())}
    async with federation(ca_config=fixed) as wan:
        kept = data(wan.secondary)
        wan.start_secondary(**fixed)
        await wan.start_primary(ca_config=fixed)
        await wan.paused(kept)


async def test_the_cluster_id_of_the_new_ca_also_ends_a_pause():
    async with federation() as wan:
        await wan.start_primary()
        wan.start_secondary(cluster_id=wan.primary.server.ca.config().cluster_id)
        await wan.converged()


@pytest.mark.parametrize("mesh", [True, False])
async def test_a_promoted_secondary_and_then_the_first_primary_are_followed(mesh):
    async with federation(acls=False, mesh=mesh) as wan:
        first = snapshot(wan.primary)
        third = wan.cluster(datacenter="dc3", primary_datacenter="dc1")
        await eventually(lambda: data(third) and roots(third) == roots(wan.primary))
        third.server.stop()
        for name, saved in (("dc3", snapshot(third)), ("dc1", first)):
            wan.secondary.server.stop()
            await wan.start_primary(saved, datacenter=name)
            wan.start_secondary(primary=name)
            await wan.write(name)
            await wan.converged()


async def test_a_standalone_datacenter_can_become_the_secondary_of_a_newer_one():
    async with federation(acls=False) as wan:
        wan.secondary.server.stop()
        wan.secondary = wan.cluster(datacenter="dc2")
        await eventually(wan.secondary.server.ca.roots)
        await wan.start_primary()
        await wan.write()
        wan.start_secondary()
        await wan.converged()


async def test_replication_continues_if_the_primary_disables_the_mesh():
    async with federation() as wan:
        wan.mesh = False
        await wan.start_primary(snapshot(wan.primary))
        await wan.write()
        await eventually(lambda: data(wan.secondary) == data(wan.primary))
