"""A secondary follows its own primary, and keeps its data from a new cluster."""

import os
import time
import uuid

import idle_time
import pytest
from ca_clusters import eventually
from endpoints_fakes import settle
from federations import data, federation, roots, snapshot
from scale import scaled
from shared_fixtures import asyncio_only  # noqa: F401

from pyconsul.endpoints.federation import replication
from pyconsul.mesh.certificates import make_root
from pyconsul.mesh.settings import Settings

SEEDS = int(os.environ.get("REBUILD_SEEDS", scaled(16, 200, quick=8)))
pytestmark = pytest.mark.anyio


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(replication, "RETRY_MIN_S", 0.002)
    monkeypatch.setattr(replication, "RETRY_MAX_S", 0.004)


def old_root():
    root = make_root("other.consul", Settings(), 1, time.time_ns() - 10**15)
    return {"private_key": root.private_key, "root_cert": root.certificate}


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
