"""Generated histories of good and bad changes, restarts and SIGHUP."""

import asyncio
import random
import re
import shutil

import pytest
from last_good_site import CHECK, ROLLBACK, Site
from scale import scaled

SERVERS = """
{% for s in services() %}{% for i in service(s.name) %}
server {{ i.id }} {{ i.meta.option }}
{% endfor %}{% endfor %}
"""
KEYS = """
json {{ key('json') | parse_json }}
plain {{ key('plain') }}
route {{ key('route', '0') }} {{ (safe_ls('acl') | first).value }}
"""


class History:
    def __init__(self, site, seed):
        self.site, self.random = site, random.Random(seed)
        self.judge = (CHECK, ROLLBACK)[seed % 2]
        self.written, self.transactions, self.count = {}, set(), 0
        site.delay = lambda _: self.random.choice([0.001, 0.001, 0.05, 0.7])
        more = self.judge | self.random.choice([{}, {"wait": "100ms:1s"}])
        if seed % 3 == 0:
            site.config["notify"] = {"g": {"command": ["reload"]}}
            more["notify"] = "g"
        site.template(KEYS + SERVERS, **more)
        if seed % 4 > 1:
            site.template(SERVERS, "b", **more)

    def value(self, *others):
        self.count += 1
        return self.random.choice([str(self.count), *others])

    def write(self, key, *bad):
        values = {key: self.value(*bad)}
        if key == "acl/rule":
            values["route"] = self.value(None)
            for absent in sorted(values.keys() - self.site.keys.keys()):
                # Deleting an absent key is no write, so it links nothing.
                values[absent] = values[absent] or self.value()
            self.transactions.add((values["route"] or "0", values[key]))
        self.written |= values
        self.site.write(values)

    def correct(self):
        for key in ("json", "plain", "acl/rule"):
            self.write(key)
        for name in "xyz":
            own = self.site.services.get(name, {})
            self.site.register(name, **dict.fromkeys([*own, f"{name}0"], "ok"))

    async def step(self):
        site, choice = self.site, self.random.choice
        kind = choice(["key"] * 3 + ["instance"] * 4 + ["restart", "reload"])
        if kind == "key":
            self.write(choice(["json", "plain", "acl/rule"]), choice(["BAD", None]))
        elif kind == "instance":
            name = choice("xyz")
            own = site.services[name] | {name + choice("123"): self.value("BAD", None)}
            site.register(name, **{id: option for id, option in own.items() if option})
        else:
            await site.start(is_reload=kind == "reload", wait=0)
        await asyncio.sleep(choice([0.0001, 0.01, 0.3, 2]))

    async def verify(self):
        """Every good input is current, and /health fails exactly if one is bad."""
        site, written = self.site, self.written
        text = await site.after(30)
        assert text == site.text()
        bad = {k for k, v in written.items() if v in ("BAD", None) and k != "route"}
        for key in {"json", "plain"} - bad:
            assert f"{key} {written[key]}\n" in text
        if "acl/rule" not in bad:
            assert f"route {written['route'] or 0} {written['acl/rule']}\n" in text
        instances = {i: o for own in site.services.values() for i, o in own.items()}
        bad |= {id for id, option in instances.items() if option == "BAD"}
        for file in text.split("|"):
            found = dict(re.findall(r"server (\w+) (\w+)", file))
            assert {id for id, _ in found.items() ^ instances.items()} <= bad
        assert bool(bad) == bool(site.held) == bool(site.problem), site.problem

    async def run(self):
        site = self.site
        self.correct()
        await site.start(wait=10)
        for _ in range(5):
            for _ in range(self.random.randint(1, 7)):
                await self.step()
            await self.verify()
        self.correct()
        await self.verify()
        for text in site.loaded:
            assert set(re.findall(r"route (\w+) (\w+)", text)) <= self.transactions
        if self.judge is CHECK:
            installed = {file for text in site.seen for file in text.split("|")}
            assert installed <= set(filter(site.accepts, site.checked))
        corrected = site.text()
        await site.stop()
        shutil.rmtree(site.out)
        for block in site.config["template"]:
            block["keep_last_good"] = False
        await site.start(wait=10)
        assert site.text() == corrected


@pytest.mark.parametrize("seed", range(scaled(100, 2000, quick=8)))
def test_only_bad_inputs_are_held_and_a_correction_ends_it(seed, tmp_path, monkeypatch):
    site = Site(tmp_path, monkeypatch)
    site.play(History(site, seed).run())
