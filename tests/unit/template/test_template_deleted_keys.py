"""A deleted key keeps its value, and the rest of its file is still updated."""

import asyncio
import random

import pytest
from last_good_site import CHECK, Site
from scale import scaled

from pyconsul_template.errors import RunError

JINJA = (
    "{{ key('k') }}{{ key('m', '-') }}"
    "{% for p in ls('r') %} {{ p.key }}={{ p.value }}{% endfor %}"
    "{% for i in service('web') %} {{ i.id }}{% endfor %}"
)
GO = (
    '{{ key "k" }}{{ keyOrDefault "m" "-" }}'
    '{{ range ls "r" }} {{ .Key }}={{ .Value }}{{ end }}'
    '{{ range service "web" }} {{ .ID }}{{ end }}'
)
KEYS = {"k": "1", "m": "1", "r/x": "1"}


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Site(tmp_path, monkeypatch)


async def start(site, contents=JINJA, **more):
    site.write(KEYS)
    site.register("web", a="", b="")
    site.template(contents, keep_last_good=False, **more)
    await site.start()


@pytest.mark.parametrize("contents", [JINJA, GO], ids=["jinja2", "go"])
def test_everything_but_deletions_is_applied(site, contents):
    async def play():
        await start(site, contents, wait="100ms")
        site.write(dict.fromkeys(KEYS))
        site.register("web", b="")
        assert await site.after() == "11 x=1 b"
        assert site.held == ["key k"]
        assert "keeping the last good value of key k: it was deleted" in site.problem
        site.write({"r/y": "2"})
        assert await site.after() == "11 x=1 y=2 b"
        site.write({"k": "2"})
        assert await site.after() == "2- y=2 b"
        assert (site.problem, site.held) == ("", [])

    site.play(play())


def test_a_key_that_the_template_no_longer_requires_is_deleted(site):
    async def play():
        await start(site, "{{ key('m', '-') }}{{ key('k') if key_exists('k') else 0 }}")
        site.write({"k": None, "m": None})
        assert (await site.after(), site.problem) == ("-0", "")

    site.play(play())


def test_a_key_can_name_the_lookups_that_continue(site):
    async def play():
        site.write({"name": "web"})
        await start(site, "{{ service(key('name')) | map(attribute='id') | join }}")
        site.write({"name": None})
        await site.after()
        await site.start(is_reload=True)
        site.register("web", c="")
        assert await site.after() == "c"
        assert site.runner.is_ready

    site.play(play())


@pytest.mark.parametrize("change", ["restart", "another agent"])
def test_the_file_waits_without_the_values_of_its_cluster(site, change, caplog):
    async def play():
        await start(site)
        site.write({"k": None})
        await site.after()
        site.config["consul"] = {"address": "127.0.0.2:1"}
        await site.start(is_reload=change != "restart")
        site.register("web", b="")
        assert await site.after(15) == "11 x=1 a b"
        assert ("its file gets no updates" in caplog.text) == (change != "restart")
        assert site.problem == "key k: a template waits for it"

    site.play(play())


def test_deleting_a_rejected_value_restores_the_accepted_one(site):
    async def play():
        await start(site, **CHECK)
        site.write({"k": "BAD"})
        await site.after()
        site.write({"k": None})
        site.register("web", b="")
        assert await site.after() == "11 x=1 b"

    site.play(play())


def test_a_timeout_for_missing_data_still_ends_the_tool(site):
    async def play():
        site.config["missing_timeout"] = "5s"
        await start(site)
        site.write({"k": None})
        task, site.task = site.task, None
        with pytest.raises(RunError, match=r"gave up after 5s; .* waits for key k"):
            await asyncio.wait_for(task, 10)

    site.play(play())


def test_an_item_with_a_deleted_key_delays_no_other_deletion(site):
    async def play():
        site.write({"r/y": "1", "r/z": "1", "p/x": "X", "p/y": "Y", "p/z": "Z"})
        body = "{{ key('p/' ~ item.key) }}{{ key('m', '-') }}{{ service('web')[0].id }}"
        await start(site, body, name="{{ item.key }}", for_each="ls('r')")
        site.write({"p/x": None})
        await site.after()
        site.write({"r/y": None, "m": None})
        site.register("web", b="")
        assert await site.after() == "X1b|Z-b"
        assert site.held == ["key p/x"]

    site.play(play())


@pytest.mark.parametrize("seed", range(scaled(10, 200, quick=4)))
def test_generated_histories_match_a_model(site, seed):
    rng = random.Random(seed)

    async def play():
        await start(site, rng.choice([JINJA, GO]), wait="200ms")
        site.delay = lambda _: rng.uniform(0, 0.05)
        shown = dict(KEYS)
        for step in range(30):
            names = rng.sample(["k", "m", "r/x", "r/y"], rng.randint(1, 4))
            site.write({name: rng.choice([None, str(step)]) for name in names})
            site.register("web", **{f"i{step}": ""})
            stored = {name: pair.raw.decode() for name, pair in site.keys.items()}
            shown = stored if "k" in stored else shown | stored
            routes = [f" {k[2:]}={v}" for k, v in sorted(shown.items()) if "/" in k]
            text = f"{shown['k']}{shown.get('m', '-')}{''.join(routes)} i{step}"
            assert await site.after() == text
            assert bool(site.problem) == ("k" not in stored)

    site.play(play())
