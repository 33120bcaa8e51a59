"""Generated histories, in which every installed file must keep the four guarantees.

Each key and instance has the number of its write as its value, with ``BAD`` in front if
the program rejects it. A file therefore shows which writes it has.
"""

import asyncio
import random
import re

import pytest
from last_good_site import CHECK, DOWN, ROLLBACK, Site
from scale import scaled

TEMPLATE = """
{% macro servers(list) %}
{% for i in list %} {{ i.meta.option }}{% endfor %}
{% endmacro %}
key plain {{ key('plain') }}
key live {{ key('live') }}
{% for p in ls('rule') + ls('route') %}
key {{ p.path }} {{ p.value }}
{% endfor %}
{% for s in services() if s.name != 'filtered' %}
backend {{ s.name }}{{ servers(service(s.name)) }}
{% endfor %}
backend filtered{{ servers(service('filtered|passing,warning')) }}
"""


def accepts(text):
    return "BAD" not in text and not re.search(r"primary.*primary", text)


def number(value):
    return int(re.search(r"\d+", value)[0])


def keys_of(text):
    return {key: number(value) for key, value in re.findall(r"key (\S+) (\w+)", text)}


def backends_of(text):
    found = re.findall(r"backend (\w+)(.*)", text)
    return {name: [*map(number, servers.split())] for name, servers in found}


class History:
    """Every service always has a healthy instance, and gets its rule first."""

    def __init__(self, site, keep, seed):
        self.site, self.keep, self.random = site, keep, random.Random(seed)
        self.count, self.writes, self.published, self.switches = 0, {}, {}, {}
        site.accepts = accepts
        site.template(TEMPLATE, keep_last_good=keep, **(CHECK, ROLLBACK)[seed % 2])

    def value(self, bad_share=0.25):
        self.count += 1
        return "BAD" * (self.random.random() < bad_share) + str(self.count)

    async def write(self, key, bad_share=0.25):
        self.site.write({key: self.value(bad_share)})
        self.writes[self.count] = key
        await asyncio.sleep(0.002)  # The blocking query returns.

    def any_service(self):
        return self.random.choice(sorted(self.site.services.keys() - {"green"}))

    # Steps

    async def edit_key(self):
        key = self.random.choice(["plain", f"rule/{self.any_service()}"])
        await self.write(key, 0.5)

    async def add_route(self):
        name = f"path{self.count}"
        await self.write(f"rule/{name}")
        await self.write(f"route/{name}", 0)

    async def add_service(self, name="", bad_share=0.25):
        name = name or f"s{self.count}"
        await self.write(f"rule/{name}", bad_share)
        self.site.register(name, a=self.value(bad_share))
        self.published[name] = self.count

    def set_instances(self, name, own):
        if name == "filtered":  # Its instances fail instead of leaving the list.
            own = dict.fromkeys(self.site.services[name], DOWN) | own
        self.site.register(name, **own)

    async def change_instances(self):
        name = self.any_service()
        own = {id: v for id, v in self.site.services[name].items() if v != DOWN}
        ids = self.random.sample("abc", self.random.randint(1, 2))
        self.set_instances(name, {id: own.get(id) or self.value(0.5) for id in ids})

    async def replace_instance(self):
        """The program rejects the new instance for as long as the old one exists."""
        name = self.any_service()
        old, new = ({id: f"primary{self.value(0)}"} for id in "pq")
        for own in (old, old | new, new):
            self.set_instances(name, own)
            await self.pause()

    async def release_badly(self):
        """A rolling release replaces each instance with a rejected one."""
        name = self.random.choice(["web", "filtered"])
        for id in "xy":
            self.set_instances(name, {id: self.value(1)})
            await self.pause()

    async def switch(self, bad_share=0.6):
        value = self.value(bad_share)
        self.site.register("green", **{f"g{self.count}": value})
        await asyncio.sleep(0.002)
        await self.write("live", 0)
        self.switches[self.count] = number(value)

    async def restart(self):
        await self.site.start(is_reload=self.random.random() < 0.5, wait=0.01)

    async def run_without_the_setting(self):
        [block] = self.site.config["template"]
        await self.correct()
        block["keep_last_good"] = False
        await self.restart()
        await self.write("plain", 0)
        await self.pause()
        await self.write("plain", 0.8)
        block["keep_last_good"] = self.keep
        await self.restart()
        await self.pause()
        await self.write("plain", 0)

    async def lose_the_leader(self):
        self.site.silent = {"leader"}
        await self.add_service()
        await self.pause()
        self.site.silent = set()

    async def restart_without_a_key(self):
        await self.site.stop()
        self.site.silent = {"plain"}
        await self.site.start(wait=6)
        await self.write("plain", 0)
        await self.random.choice([self.add_service, self.add_route])()
        await self.pause()
        self.site.silent = set()
        self.site.notify()
        await asyncio.sleep(0.002)

    async def correct(self):
        for key, pair in [*self.site.keys.items()]:
            if b"BAD" in pair.value:
                await self.write(key, 0)
        for name, own in self.site.services.items():
            bad = {id: self.value(0) for id, value in own.items() if "BAD" in value}
            self.site.register(name, **own | bad)
        await asyncio.sleep(10)

    async def pause(self):
        await asyncio.sleep(self.random.choice([0.0001, 0.03, 0.3, 2, 5.03]))

    async def run(self):
        site = self.site
        await self.write("plain", 0)
        for name in ("web", "filtered", "green"):
            await self.add_service(name, 0)
        await self.switch(0)
        await site.start()
        steps = [
            *[self.edit_key, self.change_instances, self.change_instances] * 2,
            *(self.add_route, self.add_service, self.correct) * 2,
            *(self.replace_instance, self.switch, self.restart, self.lose_the_leader),
            *(self.run_without_the_setting, self.restart_without_a_key),
            self.release_badly,
        ]
        for step in self.random.sample(steps, len(steps)):
            await step()
            await self.pause()
        await self.correct()
        self.verify()

    # Guarantees

    def lacks(self, keys, before):
        """Return the keys of which a file lacks a write that came before another."""
        writes = self.writes.items()
        return {key for at, key in writes if keys.get(key, 0) < at < before}

    def verify(self):
        site = self.site
        for text in site.seen:
            keys, backends = keys_of(text), backends_of(text)
            assert all(backends.values()), f"a list is empty: {text}"
            switch = max(v for at, v in self.switches.items() if at <= keys["live"])
            assert max(backends["green"]) >= switch, f"a switch is too early: {text}"
            newest = max(self.published[name] for name in backends)
            assert not self.lacks(keys, newest), f"a service has not waited: {text}"
            if self.keep == "together":
                assert not self.lacks(keys, max(keys.values())), f"not together: {text}"
        for old, new in zip(site.loaded, site.loaded[1:], strict=False):
            keys = keys_of(new)
            undone = [key for key, at in keys_of(old).items() if keys.get(key, 0) < at]
            assert not undone, f"an older value has returned: {old} {new}"
        text = site.loaded[-1]
        assert (site.text(), site.problem) == (text, "")
        assert not self.lacks(keys_of(text), self.count + 1)
        assert backends_of(text) == {
            name: [number(value) for _, value in sorted(own.items()) if value != DOWN]
            for name, own in site.services.items()
        }


@pytest.mark.parametrize("keep", [True, "together"])
@pytest.mark.parametrize("seed", range(scaled(50, 1000, quick=4)))
def test_every_installed_file_keeps_the_guarantees(seed, keep, tmp_path, monkeypatch):
    site = Site(tmp_path, monkeypatch)
    site.play(History(site, keep, seed).run())
