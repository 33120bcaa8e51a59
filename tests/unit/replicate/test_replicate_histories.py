"""Generated histories of restores, rebuilds, narrowed tokens, partitions and kills.

The model knows which keys a user deleted on purpose. No other key may be deleted until
an operator accepts it, and "equal" and "healthy" must be true.
"""

import asyncio
import itertools
import math
import random

import pytest
from jumping_time import run
from replicate_simulation import World
from scale import scaled

pytestmark = pytest.mark.long
SETTLE_S = 100


class History:
    def __init__(self, world, flags):
        self.world, self.rng, self.flags = world, world.rng, flags
        self.numbers = itertools.count()
        self.may_delete, self.must_delete, self.emptied = set(), set(), set()
        self.daemons = [world.daemon(*flags) for _ in range(2 if flags else 1)]

    def writable_site(self):
        world = self.world
        return self.rng.choice(world.sites) if world.is_two_way else world.source

    def new_name(self):
        return f"{self.rng.choice('abc')}/{next(self.numbers)}"

    async def pause(self):
        if seconds := self.rng.choice([0, 0, 0.2, 0.5]):
            await asyncio.sleep(self.rng.uniform(0, seconds))

    async def create(self, site, count=1):
        for _ in range(count):
            await site.put(self.new_name())

    async def edit(self, site=None):
        for _ in range(self.rng.randint(1, 4)):
            where = site or self.writable_site()
            names = sorted(await where.keys())
            kind = self.rng.randrange(3) if len(names) > 3 else 0
            name = self.rng.choice(names) if kind else self.new_name()
            if kind == 2:
                self.may_delete.add(name)
                await where.delete(name)
            else:
                await where.put(name, next(self.numbers))
            await self.pause()

    async def delete(self):
        """An ordinary delete is replicated, even while others are blocked."""
        site = self.writable_site()
        if len(self.common) > 1 and not self.hidden:
            name = self.rng.choice(self.common)
            self.may_delete.add(name)
            self.must_delete.add(name)
            await site.delete(name)

    async def empty_by_mistake(self):
        site = self.writable_site()
        if len(self.common) > 1 and not self.hidden:
            self.may_delete -= set(self.common)
            self.emptied.update(self.common)
            await site.delete("?recurse")
            await self.pause()
            await self.create(site)

    async def reimport(self):
        """A pipeline deletes the prefix, and imports all keys but one again."""
        site = self.writable_site()
        if len(self.common) >= 10 and self.is_equal:
            dropped, *kept = self.rng.sample(self.common, len(self.common))
            self.may_delete.update(self.common)
            self.must_delete.add(dropped)
            await site.delete("?recurse")
            await self.pause()
            for name in kept:
                await site.put(name, next(self.numbers))
            await self.settle()
            self.may_delete -= set(kept)

    async def edit_under_lock(self):
        site = self.writable_site()
        name = self.rng.choice([*self.common, self.new_name()])
        session = (await site.call("PUT session/create", {}))["ID"]
        for verb in "acquire", "release":
            await site.put(f"{name}?{verb}={session}", next(self.numbers))
            await self.pause()

    async def elect_lagging_server(self):
        self.writable_site().install_snapshot()
        await self.delete()

    async def import_keys(self):
        await self.create(self.writable_site(), self.rng.choice([5, 70]))

    async def restore(self):
        world, site = self.world, self.rng.choice(self.world.sites)
        await self.create(site if world.is_two_way else world.source)
        await self.pause()
        site.restore()
        # The block is rolled back too, and a refilled source no longer looks emptied.
        is_copy = site is world.destination and not world.is_two_way
        if is_copy and len(await world.source.keys()) >= len(await site.keys()):
            self.may_delete |= self.emptied
        await self.pause()
        if world.is_two_way or site is world.source:
            await site.call("PUT kv/unrelated", next(self.numbers))
        # To a reader of Consul, a restore plus an edit looks like one transaction.
        if world.is_two_way or (world.is_pyconsul and site is world.source):
            await self.edit(site)

    async def save(self):
        for site in self.world.sites:
            site.save()

    async def rebuild(self):
        site = self.rng.choice(self.world.sites)
        await site.build(self.rng.choice([10, site.cluster.log.index + 1000]))
        if self.world.is_two_way or site is self.world.source:
            await self.create(site, self.rng.choice([1, 12]))
        site.save()

    async def narrow(self):
        site, new = self.writable_site(), self.new_name()
        await site.restrict(new, *self.rng.sample(self.common, len(self.common) // 4))
        await site.put(new)
        await self.edit()

    async def widen(self):
        for site in self.world.sites:
            await site.restrict()
        await self.edit()

    async def accept(self):
        here, there = [set(await site.keys()) for site in self.world.sites]
        self.may_delete |= here ^ there
        await self.world.accept()

    @property
    def hidden(self):
        return self.world.source.hidden | self.world.destination.hidden

    async def step(self):
        rng, world = self.rng, self.world
        operation = rng.choice([
            self.edit, self.delete, self.delete, self.empty_by_mistake,
            self.import_keys, self.restore, self.restore, self.save, self.rebuild,
            self.narrow, self.widen, self.accept, self.reimport, self.edit_under_lock,
            self.elect_lagging_server,
        ])  # fmt: skip
        fault = rng.choice(["", "kill", "kill", "partition"])
        print("==", operation.__name__, fault)
        if fault == "kill":
            for daemon in self.daemons:
                daemon.steps_left = rng.randint(1, rng.choice([3, 60]))
        elif fault:
            rng.choice(world.sites).partition()
        await operation()
        await asyncio.sleep(2)
        if any(site.cut.done() for site in world.sites) and rng.random() < 0.3:
            await asyncio.sleep(SETTLE_S)
            assert {daemon.health for daemon in self.daemons} != {"ok"}
        await self.settle()

    async def settle(self):
        world = self.world
        for site in world.sites:
            site.heal()
        for at, daemon in enumerate(self.daemons):
            if daemon.steps_left <= 0:
                self.daemons[at] = world.daemon(*self.flags)
            else:
                daemon.steps_left = math.inf
        await asyncio.sleep(SETTLE_S)
        for daemon in self.daemons:
            assert not daemon.task.done(), daemon.task.result()
        assert not world.deleted - self.may_delete
        world.deleted.clear()
        here, there = [await site.keys() for site in world.sites]
        self.common = sorted(here.keys() & there.keys())
        assert not self.must_delete & {*here, *there}
        self.must_delete.clear()
        different = {name for name, _ in here.items() ^ there.items()}
        flowing = self.common if world.is_two_way else here
        assert not (different - self.hidden).intersection(flowing)
        is_healthy = {daemon.health for daemon in self.daemons} == {"ok"}
        is_equal = self.is_equal = await world.run("-verify") == 0
        if not self.hidden:
            assert is_healthy == is_equal == (not different), different
        assert not (is_equal and different)
        assert not (
            is_healthy and different - (self.world.destination.hidden - {*here})
        )
        return is_healthy


@pytest.mark.parametrize("seed", range(scaled(4, 500, quick=1)))
@pytest.mark.parametrize("mode", ["one-way", "two-way"])
def test_no_key_is_lost_and_reports_are_true(monkeypatch, mode, seed):
    flags = ["-conflict=last"] if mode == "two-way" else []
    monkeypatch.setattr(random, "random", random.Random(seed).random)

    async def main():
        async with World(monkeypatch, *flags, seed=seed, is_pyconsul=seed % 2) as world:
            history = History(world, ["-leader"] if seed % 3 == 0 else [])
            await history.create(world.source, 12)
            assert await history.settle()
            await history.save()
            for _ in range(12):
                await history.step()
            await history.widen()
            await history.settle()
            await history.accept()
            assert await history.settle()

    run(main)
