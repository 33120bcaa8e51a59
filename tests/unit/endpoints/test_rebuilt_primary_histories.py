"""A secondary keeps its data while a new cluster stands in for the primary."""

import asyncio
import contextlib
import itertools
import os
import time
from random import Random

import pytest
from endpoints_fakes import Cluster
from test_endpoints_acl import ROOT, token
from test_endpoints_ca_secondary import eventually

from pyconsul.endpoints.context import AclOptions, ConnectOptions
from pyconsul.endpoints.federation import replication
from pyconsul.lib.system_clock import SystemClock
from pyconsul.mesh.certificates import make_root
from pyconsul.mesh.settings import Settings
from pyconsul.state.tables.declared import POLICIES, TOKENS
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest
from pyconsul.types.errors import ConsulError

SEEDS = int(os.environ.get("REBUILD_SEEDS", "12"))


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
        *(root.id for root in cluster.server.ca.roots()),
    }


def snapshot(cluster):
    return list(cluster.state.snapshot().chunks())


def old_root():
    root = make_root("other.consul", Settings(), 1, time.time_ns() - 10**15)
    return {"private_key": root.private_key, "root_cert": root.certificate}


class Federation:
    """Two servers, and a link with random delays between them."""

    def __init__(self, seed, acls=True):
        self.random = Random(seed)
        self.acls = acls
        self.replicates_tokens = True
        self.numbers = itertools.count()
        self.calls = set()
        self.primary = self.secondary = None
        self.after_reply = lambda method: None

    def cluster(self, saved=(), mesh=True, ca_config=None, **options):
        clock = SystemClock()
        clock.step(2 * next(self.numbers))  # Certificates have whole seconds.
        cluster = Cluster(
            clock,
            acl=AclOptions(
                enabled=self.acls,
                default_allow=False,
                initial_management=ROOT,
                replicates_tokens=self.replicates_tokens,
            ),
            connect=ConnectOptions(enabled=mesh, ca_config=ca_config or {}),
            **options,
        )
        if saved:
            self.restore(cluster, saved)
        cluster.server.wan = self
        cluster.server.replication.use_token(ROOT)
        cluster.log.lead(True)
        return cluster

    def restore(self, cluster, saved):
        cluster.state.restore(saved)
        cluster.log.index = cluster.log.applied_index = 1000 * next(self.numbers)

    async def start_primary(self, saved=(), mesh=True, ca_config=None):
        if self.primary:
            self.primary.server.stop()
        self.primary = self.cluster(saved, mesh, ca_config)
        self.drop_connections()
        if mesh:
            await eventually(self.primary.server.ca.roots)

    def start_secondary(self, **ca_config):
        saved = ()
        if self.secondary:
            self.secondary.server.stop()
            saved = snapshot(self.secondary)
        self.secondary = self.cluster(
            saved, ca_config=ca_config, datacenter="dc2", primary_datacenter="dc1"
        )

    def drop_connections(self):
        for call in self.calls:
            call.cancel()

    def call(self, method, args):
        return asyncio.ensure_future(self._forward(method, args))

    async def _forward(self, method, args):
        await asyncio.sleep(self.random.choice((0, 0, 0.002)))
        call = asyncio.ensure_future(self.primary.ask(method, args))
        self.calls.add(call)
        call.add_done_callback(self.calls.discard)
        await asyncio.gather(call, return_exceptions=True)
        if call.cancelled():
            raise ConsulError("connection reset")
        self.after_reply(method)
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
                and all(status.up_to_date for status in self.statuses())
            )
        )

    async def paused(self, kept):
        """Wait for an error with the new cluster's ID, and return that ID."""
        cluster_id = self.primary.server.ca.config().cluster_id

        def is_reported():
            assert data(self.secondary) == kept
            return any(cluster_id in status.error for status in self.statuses())

        await asyncio.sleep(0.02)
        self.drop_connections()  # Queries that wait on the new cluster would time out.
        await eventually(is_reported)
        return cluster_id


@contextlib.asynccontextmanager
async def federation(seed=0, acls=True):
    wan = Federation(seed, acls)
    await wan.start_primary()
    wan.standby = snapshot(wan.primary)  # It is empty, and has an older root.
    await wan.start_primary()
    wan.start_secondary()
    try:
        await wan.write("first")
        await wan.converged()
        yield wan
    finally:
        wan.primary.server.stop()
        wan.secondary.server.stop()


@pytest.mark.parametrize("seed", range(SEEDS))
def test_data_stays_until_a_restore_or_an_explicit_choice(seed):
    async def main():
        async with federation(seed, acls=seed % 2 == 0) as wan:
            for _ in range(3):
                backup = snapshot(wan.primary)
                for _ in range(wan.random.randrange(3)):
                    await wan.write()
                await wan.converged()
                kept = data(wan.secondary)
                await wan.start_primary()
                cluster_id = await wan.paused(kept)
                for _ in range(wan.random.randrange(5)):
                    match wan.random.randrange(6):
                        case 0:
                            await wan.write()
                        case 1:
                            wan.start_secondary()
                        case 2:
                            await wan.start_primary()
                        case 3:
                            await wan.start_primary(snapshot(wan.primary))
                        case 4:
                            await wan.start_primary(ca_config=old_root())
                        case 5 if "first" in kept:
                            await wan.start_primary(wan.standby)
                    cluster_id = await wan.paused(kept)
                if wan.random.random() < 0.3:
                    wan.start_secondary(cluster_id=cluster_id)
                else:
                    wan.restore(wan.primary, backup)
                    wan.drop_connections()
                await wan.converged()

    asyncio.run(main())


def test_an_empty_list_from_just_before_the_restore_is_not_applied():
    async def main():
        async with federation(acls=False) as wan:
            backup, kept = snapshot(wan.primary), data(wan.secondary)

            def restore_after_the_list(method):
                if method == "ConfigEntry.ListAll":
                    wan.restore(wan.primary, backup)

            await asyncio.sleep(0.02)
            wan.secondary.log.lead(False)
            await wan.start_primary()
            wan.after_reply = restore_after_the_list
            wan.secondary.log.lead(True)
            await wan.paused(kept)

    asyncio.run(main())


def test_a_blocking_query_that_is_retried_on_the_new_cluster_is_not_applied():
    async def main():
        async with federation(acls=False) as wan:
            kept = data(wan.secondary)
            new = wan.cluster()
            await eventually(new.server.ca.roots)
            await eventually(lambda: len(wan.calls) == len(wan.statuses()))
            old, wan.primary = wan.primary, new
            new.log.index = new.log.applied_index = 10**6  # The index does not go back.
            await wan.write("unrelated")
            wan.restore(old, snapshot(new))  # This completes the waiting queries.
            old.server.stop()
            await wan.paused(kept)

    asyncio.run(main())


def test_a_new_federation_follows_the_snapshot_of_an_older_cluster():
    async def main():
        async with federation(acls=False) as wan:
            backup = snapshot(wan.primary)
            wan.secondary.server.stop()
            wan.secondary = None
            await wan.start_primary()
            wan.start_secondary()
            await wan.converged()
            await wan.start_primary(backup)
            await wan.converged()

    asyncio.run(main())


@pytest.mark.parametrize("acls", [True, False])
def test_an_empty_standby_with_an_older_root_is_not_followed(acls):
    async def main():
        async with federation(acls=acls) as wan:
            kept = data(wan.secondary)
            await wan.start_primary(wan.standby)
            await wan.paused(kept)

    asyncio.run(main())


def test_a_standalone_datacenter_can_become_the_secondary_of_a_newer_one():
    async def main():
        async with federation(acls=False) as wan:
            wan.secondary.server.stop()
            wan.secondary = wan.cluster(datacenter="dc2")
            await eventually(wan.secondary.server.ca.roots)
            await wan.start_primary()
            await wan.write()
            wan.start_secondary()
            await wan.converged()

    asyncio.run(main())


def test_replication_continues_if_the_primary_disables_the_mesh():
    async def main():
        async with federation() as wan:
            await wan.start_primary(snapshot(wan.primary), mesh=False)
            await wan.write()
            await eventually(lambda: data(wan.secondary) == data(wan.primary))

    asyncio.run(main())
