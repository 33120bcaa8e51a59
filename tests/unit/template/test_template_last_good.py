"""One bad input, or one bad or waiting file, does not stop the other updates."""

import functools
import json

import pytest
from last_good_site import CHECK, ROLLBACK, Site
from template_settings import settings_from_dict

from pyconsul_template.errors import ConfigError, TemplateError
from pyconsul_template.last_good import state_file

judges = pytest.mark.parametrize("judge", [CHECK, ROLLBACK], ids=["check", "rollback"])


def servers(arguments="'web'"):
    body = " {{ i.id }}{{ i.meta.option }}"
    return f"{{% for i in service({arguments}) %}}{body}{{% endfor %}}"


KEY, KEYS = "{{ key('k') }}", "{{ key('k') }}{{ key('m', '-') }}"


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Site(tmp_path, monkeypatch)


def scenario(test):
    @functools.wraps(test)
    def run(site, **arguments):
        async def whole():
            site.write({"k": "1", "m": "1"})
            site.register("web", a="", b="")
            await test(site, **arguments)

        site.play(whole())

    return run


@scenario
async def test_the_program_gets_only_the_result_of_a_search(site):
    site.template(KEYS + servers(), wait="100ms", **CHECK)
    await site.start()
    site.write({"k": "BAD"})
    site.write({"m": "2"})
    site.register("web", b="", c="BAD", d="")
    await site.after(300)
    assert site.seen == ["11 a b", "12 b d"]
    assert site.held == ["key k", "service web (passing) [c on n]"]


@judges
@scenario
async def test_a_held_key_adds_no_attempt_before_a_new_instance(site, judge):
    site.template(KEY + servers(), **judge)
    await site.start()
    site.write({"k": "BAD"})
    await site.after(100)
    site.checked, site.seen = [], []
    site.register("web", c="")
    await site.after()
    assert {*site.checked, *site.seen} == {"1 c"}
    await site.after(10)
    site.seen = []
    await site.after(300)
    assert site.seen == []


@pytest.mark.parametrize("value", ["2", None])
@pytest.mark.parametrize("late", ["k", "m"])
@scenario
async def test_a_transaction_stays_one_change_until_it_is_corrected(site, value, late):
    site.template(KEYS + servers(), **CHECK)
    await site.start()
    site.delay = lambda query: 3 if query.path.endswith(late) else 0.001
    site.write({"k": "BAD", "m": value})
    site.register("web", a="")
    assert await site.after() == "11 a"
    await site.after(10)
    site.write({"k": "BAD again"})
    await site.after(10)
    await site.start(wait=10)
    assert site.held == ["key k", "key m"]
    site.write({"k": "2"})
    await site.after(10)
    assert site.seen == ["11 a b", "11 a", f"2{value or '-'} a"]
    assert not site.problem


@scenario
async def test_a_second_transaction_does_not_hide_a_part_of_the_first(site):
    site.template(KEYS, **CHECK)
    await site.start()
    site.delay = lambda query: 0.3 if query.path.endswith("k") else 0.001
    site.write({"k": "2", "m": "2"})
    await site.after(0.0015)
    site.write({"k": "3", "m": "3"})
    await site.after(5)
    assert site.seen == ["11", "33"]


@scenario
async def test_a_key_that_cannot_be_verified_is_reported_and_follows_later(site):
    site.template(KEYS + servers())
    await site.start()
    site.silent = {"leader"}
    site.write({"k": "2"})
    site.register("web", a="")
    assert (await site.after(10), site.held) == ("11 a", ["key k"])
    site.silent = set()
    assert (await site.after(3), site.problem) == ("21 a", "")


@judges
@scenario
async def test_a_blue_green_switch_passes_a_bad_key(site, judge):
    site.write({"m": "web"})
    site.template(KEY + servers("key('m'), min=1"), **judge)
    await site.start()
    site.write({"k": "BAD"})
    site.write({"m": "green"})
    site.register("web")
    assert await site.after() == "1 a b"
    site.register("green", g="")
    assert (await site.after(), site.held) == ("1 g", ["key k"])


@scenario
async def test_a_new_service_waits_for_its_key_while_others_appear(site):
    site.write({"web": "w", "shop": "s"})
    site.template("{% for s in services() %}{{ key(s.name) }}{% endfor %}")
    await site.start()
    site.register("api", a="")
    site.register("shop", a="")
    assert (await site.after(), site.held) == ("sw", ["services [api]"])
    site.write({"api": "a"})
    assert (await site.after(), site.problem) == ("asw", "")


@scenario
async def test_more_bad_instances_than_attempts_do_not_block_the_good_ones(site):
    site.template(servers(), **CHECK)
    await site.start()
    site.register("web", **{f"c{n}": "BAD" for n in range(40)}, z="")
    assert (await site.after(10), len(site.held)) == (" z", 40)


@scenario
async def test_a_restart_uses_the_saved_result_of_a_silent_lookup(site):
    site.register("far", x="")
    site.template(servers() + servers("'far'"))
    await site.start()
    site.silent = {"far", "web"}
    (site.out / "a").unlink()
    await site.start(wait=20)
    assert site.text() == ""
    site.silent = {"far"}
    site.register("web", a="")
    await site.start(wait=4)
    assert site.text() == ""
    assert await site.after(1.5) == " a x"
    site.register("web", c="")
    assert (await site.after(), site.held) == (" c x", ["service far (passing)"])
    await site.start(is_reload=True, wait=6)
    site.silent = set()
    site.register("far", y="")
    assert (await site.after(), site.problem) == (" c y", "")


@scenario
async def test_a_crash_that_leaves_a_bad_attempt_installed_is_repaired(site):
    site.template(KEY + servers(), **ROLLBACK)
    await site.start()
    site.write({"k": "BAD"})
    await site.after(0.01)
    site.task.cancel()
    await site.stop()
    assert site.text() == "BAD a b"
    await site.start()
    assert (site.text(), site.held) == ("1 a b", ["key k"])


@scenario
async def test_a_resumed_command_that_succeeds_later_leaves_no_error(site):
    site.template(KEY, **ROLLBACK)
    await site.start(wait=0.01)
    site.task.cancel()
    site.accepts = lambda _: False
    await site.start()
    assert "exit status 1" in site.problem
    site.accepts = bool
    assert (await site.after(5), site.problem) == ("1", "")


@scenario
async def test_small_steps_do_not_get_past_min_ratio(site):
    site.write({"k": "x\n" * 5, "m": "y\n" * 5})
    site.template(KEYS + servers(), min_ratio=0.5, wait="100ms", **CHECK)
    await site.start()
    site.register("web", a="BAD")
    before = await site.after()
    site.write({"k": "x\n"})
    site.write({"m": "y\n"})
    assert await site.after(100) == before
    assert "min_ratio" in site.problem


@judges
@scenario
async def test_no_input_is_blamed_for_an_invalid_foreign_file(site, judge):
    site.template(servers(), **judge)
    await site.start()
    site.accepts = lambda _: False
    site.checked, site.seen = [], []
    site.register("web", c="", d="", e="")
    await site.after()
    assert (site.held, len(site.checked + site.seen)) == ([], 2)
    assert "exit status 1" in site.problem
    site.accepts = bool
    site.register("web", c="")
    assert (await site.after(), site.problem) == (" c", "")


@scenario
async def test_a_held_key_is_applied_when_an_outside_cause_has_gone(site):
    site.template(KEY, **CHECK)
    await site.start()
    site.write({"k": "BAD"})
    assert await site.after(200) == "1"
    site.accepts = bool
    assert (await site.after(61), site.problem) == ("BAD", "")


@scenario
async def test_a_broken_template_still_ends_a_start(site):
    site.template(KEY)
    await site.start()
    site.config["template"][0]["contents"] += "{{ 1 / 0 }}"
    await site.start()
    with pytest.raises(TemplateError):
        await site.stop()


@scenario
async def test_the_state_is_saved_every_five_seconds_and_at_exit(site, monkeypatch):
    files = []
    monkeypatch.setattr(state_file, "replace_file", lambda _, f, mode: files.append(f))
    site.template(servers())
    await site.start()
    for number in range(11):
        site.register("web", a=f"option{number}")
        await site.after(1)
    assert len(files) == 3
    await site.stop()
    assert b"option10" in files[3]


VERSION_1 = {
    "version": 1,
    "inputs": [
        {
            "path": "/v1/kv/k",
            "params": [],
            "kind": "KV_PAIR",
            "response": [{"Key": "k", "ModifyIndex": 1, "Value": "b2xk"}],
        }
    ],
}


@pytest.mark.parametrize(
    ("content", "expected"),
    [(VERSION_1, "old"), (VERSION_1 | {"version": 2}, "1"), ([], "1")],
)
@scenario
async def test_the_format_of_the_state_file(site, content, expected, caplog):
    site.template(KEY, **CHECK)
    await site.start()
    await site.stop()
    [path] = (site.state / "last-good").iterdir()
    assert path.stat().st_mode & 0o777 == 0o600
    path.write_text(json.dumps(content))
    site.write({"k": "BAD"})
    await site.start()
    assert site.text() == expected
    assert ("ignoring the last good inputs" in caplog.text) == (expected == "1")


def test_once_ignores_the_setting_and_for_each_rejects_it():
    block = {"contents": "", "destination": "a", "keep_last_good": True}
    [plan] = settings_from_dict({"template": [block], "once": True}).templates
    assert not plan.keeps_last_good
    with pytest.raises(ConfigError, match="either keep_last_good or for_each"):
        settings_from_dict({"template": [block | {"for_each": "services()"}]})


# Without the setting


@pytest.mark.parametrize("correction", ["1", "2"])
@pytest.mark.parametrize("each", [{}, {"for_each": "['b']", "name": "{{ item }}"}])
@scenario
async def test_a_rolled_back_file_fails_until_it_is_retried(site, correction, each):
    plain = ROLLBACK | {"keep_last_good": False, "wait": "100ms"}
    site.template(KEY, **plain)
    site.template(servers(), **plain | {"name": "b"} | each)
    site.template("{{ key('m') }}", "c", **plain)
    await site.start()
    site.write({"k": "BAD"})
    site.register("web", a="")
    await site.after()
    site.write({"m": "2"})
    assert await site.after(100) == "1| a b|2"
    assert "exit status 1" in site.problem
    site.write({"k": correction})
    assert (await site.after(), site.problem) == (f"{correction}| a|2", "")


@scenario
async def test_only_a_new_waiting_template_blocks_its_group_and_child(site):
    site.config["notify"] = {"g": {"command": ["reload"]}}
    site.template(KEY, keep_last_good=False, notify="g")
    site.template(servers(), "b", keep_last_good=False, notify="g")
    await site.start()
    site.write({"k": None})
    await site.after()
    for name in "cd":
        await site.start(is_reload=True)
        site.child_actions.clear()
        site.register("web", **{name: ""})
        assert await site.after() == f"1| {name}"
        assert "reload" in site.child_actions
    site.template(KEY, "new", keep_last_good=False, notify="g")
    await site.start(is_reload=True)
    site.child_actions.clear()
    site.register("web", e="")
    assert (await site.after(), site.child_actions) == ("1| d", [])
