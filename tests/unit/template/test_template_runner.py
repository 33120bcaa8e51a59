"""The runner over fake views: passes, files, commands, giving up."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import anyio
import pytest
from shared_fixtures import asyncio_only  # noqa: F401
from template_fakes import FakeViews, pair
from template_settings import settings_from_dict

from pyconsul_client.errors import TransportError
from pyconsul_client.queries import Queries
from pyconsul_support.runtime.daemon import background
from pyconsul_template.actions import commands
from pyconsul_template.engine.runner import Runner
from pyconsul_template.errors import RunError, TemplateError
from pyconsul_template.output import files

Q = Queries()


class Bench:
    """A runner with its views, files and a log of the commands run."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.views = FakeViews()
        self.printed: list[str] = []
        self.runner: Runner | None = None

    def block(self, text: str, name: str = "out", **extra: Any) -> dict[str, Any]:
        return {"contents": text, "destination": str(self.folder / name), **extra}

    def start(self, *blocks: dict[str, Any], **config: Any) -> Runner:
        dry = config.pop("dry", False)
        settings = settings_from_dict({"template": list(blocks), **config}, dry=dry)
        runner = self.runner = Runner(settings, self.printed.append)
        self.views.on_change = runner.changed
        runner.prepare(self.views)
        return runner

    def set(self, key: str, value: str | None) -> None:
        self.views.answer(Q.kv_key(key), None if value is None else pair(key, value))

    def out(self, name: str = "out") -> str:
        return (self.folder / name).read_text()

    async def until(self, reached: int | Callable[[], object]) -> None:
        """Let the runner work until so many renders, or until a condition holds."""
        runner = self.runner
        assert runner is not None
        with anyio.fail_after(60):
            while not (  # noqa: ASYNC110 - other processes change it
                sum(state.renders for state in runner.states) >= reached
                if isinstance(reached, int)
                else reached()
            ):
                await asyncio.sleep(0)


@pytest.fixture
def bench(tmp_path: Path, tmp_path_factory, monkeypatch) -> Bench:
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path_factory.mktemp("state")))
    return Bench(tmp_path)


def ran(bench: Bench) -> list[str]:
    log = bench.folder / "ran"
    return log.read_text().split() if log.exists() else []


def note(bench: Bench, word: str) -> str:
    return f"echo {word} >> {bench.folder}/ran"


@pytest.mark.anyio
async def test_once_renders_in_passes_and_ends(bench: Bench) -> None:
    bench.set("which", "b")
    bench.set("b", "found")
    await bench.start(bench.block("{{ key(key('which')) }}"), once=True).run()
    assert bench.out() == "found"


@pytest.mark.anyio
async def test_views_no_longer_used_are_stopped_and_may_return(bench: Bench) -> None:
    for key, value in {"which": "a", "a": "1", "b": "2"}.items():
        bench.set(key, value)
    runner = bench.start(bench.block("{{ key(key('which')) }}"))
    async with asyncio.TaskGroup() as group:
        task = group.create_task(runner.run())
        await bench.until(1)
        bench.set("which", "b")
        await bench.until(lambda: bench.out() == "2")
        await bench.until(lambda: bench.views.kept)
        assert bench.views.kept == {Q.kv_key("which"), Q.kv_key("b")}
        bench.set("a", "3")
        bench.set("which", "a")
        await bench.until(lambda: bench.out() == "3")
        task.cancel()


@pytest.mark.anyio
async def test_equal_bytes_are_neither_written_nor_announced(bench: Bench) -> None:
    bench.set("a", "1")
    (bench.folder / "out").write_text("1")
    inode = (bench.folder / "out").stat().st_ino
    await bench.start(
        bench.block("{{ key('a') }}", command=note(bench, "x")), once=True
    ).run()
    assert (bench.folder / "out").stat().st_ino == inode
    assert ran(bench) == []


@pytest.mark.anyio
async def test_a_change_is_rendered_and_the_command_runs(bench: Bench) -> None:
    bench.set("a", "1")
    runner = bench.start(bench.block("{{ key('a') }}", command=note(bench, "x")))
    async with asyncio.TaskGroup() as group:
        task = group.create_task(runner.run())
        await bench.until(1)
        bench.set("a", "2")
        await bench.until(2)
        bench.set("a", "3")
        await bench.until(3)
        bench.set("unrelated", "9")
        await bench.until(lambda: len(ran(bench)) == 3)
        task.cancel()
    assert bench.out() == "3"
    assert sum(state.renders for state in runner.states) == 3


@pytest.mark.anyio
async def test_a_command_shared_by_templates_runs_once_after_all(bench: Bench) -> None:
    bench.set("a", "1")
    same = f"cat {bench.folder}/one {bench.folder}/two >> {bench.folder}/ran"
    await bench.start(
        bench.block("1 ", "one", command=same),
        bench.block("{{ key('a') }} ", "two", command=same),
        once=True,
    ).run()
    assert ran(bench) == ["1", "1"]


@pytest.mark.anyio
async def test_a_failed_command_fails_a_once_run_after_the_others(
    bench: Bench,
) -> None:
    runner = bench.start(
        bench.block("1", "one", command="exit 3"),
        bench.block("2", "two", command=note(bench, "second")),
        once=True,
    )
    with pytest.raises(RunError, match=r"exit \.\.\.: exit status 3"):
        await runner.run()
    assert ran(bench) == ["second"]


@pytest.mark.anyio
async def test_a_failed_command_does_not_end_the_daemon(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is tried again although nothing changed (consul-template 645)."""
    monkeypatch.setattr("pyconsul_template.actions.commands.COMMAND_RETRY_S", 0.001)
    marker = bench.folder / "fixed"
    command = (
        f"test -e {marker} && {note(bench, 'ok')} || {{ touch {marker}; exit 1; }}"
    )
    runner = bench.start(bench.block("1", command=command))
    async with asyncio.TaskGroup() as group:
        task = group.create_task(runner.run())
        await bench.until(lambda: ran(bench) == ["ok"])
        task.cancel()


@pytest.mark.anyio
async def test_a_failed_check_keeps_the_old_file(bench: Bench) -> None:
    (bench.folder / "out").write_text("good")
    block = bench.block("bad", check=["grep", "-q", "good", "{{ path }}"])
    with pytest.raises(RunError, match=r"out was not updated: check grep"):
        await bench.start(block, once=True).run()
    assert bench.out() == "good"
    assert [path.name for path in bench.folder.iterdir()] == ["out"]


@pytest.mark.anyio
async def test_the_check_sees_the_new_file(bench: Bench) -> None:
    block = bench.block("good", check='grep -q good "$CHECK_FILE"')
    await bench.start(block, once=True).run()
    assert bench.out() == "good"


@pytest.mark.anyio
async def test_a_template_error_never_touches_the_output(bench: Bench) -> None:
    (bench.folder / "out").write_text("old")
    bench.set("n", "0")
    runner = bench.start(bench.block("\n{{ 1 // (key('n') | int) }}"))
    with pytest.raises(TemplateError, match=r"template\[0\].contents:2: ZeroDivision"):
        await runner.run()
    assert bench.out() == "old"


@pytest.mark.anyio
async def test_an_error_that_is_not_fatal_heals_with_the_data(bench: Bench) -> None:
    bench.set("n", "0")
    block = bench.block("{{ 8 // (key('n') | int) }}", error_fatal=False)
    runner = bench.start(block)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(runner.run())
        await bench.until(1)
        assert not (bench.folder / "out").exists()
        bench.set("n", "2")
        await bench.until(2)
        task.cancel()
    assert bench.out() == "4"


@pytest.mark.anyio
@pytest.mark.parametrize("fatal", [{}, {"error_fatal": True}])
@pytest.mark.parametrize(
    ("text", "bad"),
    [
        ("{{ 4 // key('n') | int }}", "0"),
        ("{{ key('n') | parse_json }}", "{"),
        ("{{ '012'.index(key('n')) }}", "x"),
        ("{{ key(key('n')) }}", "a@@"),
        ("{{ key('n', required=true) }}", None),
        ("{{ key('n') }}", "\N{EURO SIGN}"),
    ],
)
async def test_a_later_error_is_fatal_only_on_request(bench, text, bad, fatal):
    bench.set("n", "2")
    bench.set("2", "2")
    runner = bench.start(bench.block(text, encoding="ascii", **fatal))
    async with background(runner.run()) as (task,):
        await bench.until(1)
        bench.set("n", bad)
        await bench.until(lambda: runner.states[0].error)
        assert bench.out() == "2"
        bench.set("n", "2")
        await bench.until(task.done if fatal else lambda: not runner.states[0].error)


def checked_block(bench, kind, **more):
    """Return a template for ``d/out`` and its configuration, with these options."""
    if kind == "atomic_dir":
        block = {"contents": "x", "destination": "out", "atomic_dir": "d"}
        return block, {"atomic_dir": {"d": {"path": str(bench.folder / "d"), **more}}}
    if kind == "for_each":
        return bench.block("x", "d/{{ item }}", for_each="['out']", **more), {}
    return bench.block("x", "d/out", **more), {}


@pytest.mark.anyio
@pytest.mark.parametrize("kind", ["file", "for_each", "atomic_dir"])
async def test_a_check_is_repeated_for_a_new_file_before_children_start(
    bench, monkeypatch, kind
):
    monkeypatch.setattr(commands, "COMMAND_RETRY_S", 60)
    block, config = checked_block(bench, kind, check=f"test -e {bench.folder}/pem")
    blocks, seen = [block, bench.block("{{ key('pem') }}", "pem")], []
    settings = settings_from_dict({"template": blocks, **config})
    runner = Runner(settings, print, on_pass=lambda _: seen.append(bench.out("d/out")))
    bench.runner, bench.views.on_change = runner, runner.changed
    runner.prepare(bench.views)
    async with background(runner.run()) as (task,):
        await bench.until(lambda: runner.states[0].error)
        bench.set("pem", "certificate")
        await bench.until(lambda: seen or task.done())
    assert (seen[0], runner.states[0].error) == ("x", "")


@pytest.mark.anyio
@pytest.mark.parametrize("kind", ["file", "for_each", "atomic_dir", "plugin"])
async def test_a_failure_lasts_as_long_as_its_outside_cause(bench, monkeypatch, kind):
    monkeypatch.setattr(commands, "COMMAND_RETRY_S", 0.01)
    needed = bench.folder / "needed"
    block, config = checked_block(bench, kind, check=f"test -e {needed}")
    if kind == "plugin":
        text = f'{{{{ plugin "test" "-e" "{needed}" }}}}x'
        block = bench.block(text, "d/out", error_fatal=False)
    runner = bench.start(block, **config)
    state = runner.states[0]
    async with background(runner.run()):
        await bench.until(lambda: state.error)
        await bench.until(lambda: not state.error or state.renders > 3)
        assert state.error
        needed.touch()
        await bench.until(lambda: not state.error)
    assert bench.out("d/out") == "x"


@pytest.mark.anyio
async def test_a_value_of_another_shape_keeps_the_old_file(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    texts = {
        "a": "{{ (key('j') | parse_json).n + 1 }}",
        "b": "{{ (key('j') | parse_json).n[0].x }}",
        "c": '{{ with key "j" | parseJSON }}{{ .n.m }}{{ end }}',
    }
    good = {"a": "1", "b": '[{"x": 2}]', "c": '{"m": 2}'}
    for name, text in texts.items():
        bench.set("j", f'{{"n": {good[name]}}}')
        syntax = "gotemplate" if name == "c" else "jinja2"
        block = bench.block(text, name, syntax=syntax, error_on_missing_key=True)
        runner = bench.start(block)
        async with asyncio.TaskGroup() as group:
            task = group.create_task(runner.run())
            await bench.until(lambda name=name: (bench.folder / name).exists())
            bench.set("j", '{"n": "text"}')
            await bench.until(lambda: "keeping the previous output" in caplog.text)
            assert bench.out(name) == "2"
            caplog.clear()
            task.cancel()


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("text", "syntax"),
    [
        ("{{ (key('app/size') | parse_json).n }}", "jinja2"),
        ("{{ (key('app/size') | trim | parse_json).n }}", "jinja2"),
        ('{{ (key "app/size" | parseJSON).n }}', "gotemplate"),
    ],
)
async def test_a_value_that_does_not_parse_keeps_the_old_file(
    bench: Bench, caplog: pytest.LogCaptureFixture, text: str, syntax: str
) -> None:
    bench.set("app/size", '{"n": 1}')
    runner = bench.start(bench.block(text, syntax=syntax))
    async with asyncio.TaskGroup() as group:
        task = group.create_task(runner.run())
        await bench.until(1)
        bench.set("app/size", '{"n": 2')
        await bench.until(2)
        assert bench.out() == "1"
        assert "(key app/size); keeping the previous output" in caplog.text
        bench.set("app/size", '{"n": 3}')
        await bench.until(lambda: bench.out() == "3")
        task.cancel()
    bench.set("app/size", "{")
    for more in ({}, {"once": True}):
        with pytest.raises(TemplateError, match=r"contents:1: .*\(key app/size\)$"):
            await bench.start(bench.block(text, syntax=syntax), **more).run()
    # After a reload the files are there from before.
    last, runner = runner, bench.start(bench.block(text, syntax=syntax))
    runner.take_over(last)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(runner.run())
        await bench.until(1)
        bench.set("app/size", '{"n": 4}')
        await bench.until(lambda: bench.out() == "4")
        task.cancel()


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("text", "syntax"),
    [
        ("{{ write_to_file(env('SIDE'), '', '', '0640', key('a')) }}x", "jinja2"),
        ('{{ key "a" | writeToFile (env "SIDE") "" "" "0640" }}x', "gotemplate"),
    ],
)
async def test_a_file_written_beside_the_output_is_a_change(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, text: str, syntax: str
) -> None:
    side = bench.folder / "side"
    monkeypatch.setenv("SIDE", str(side))
    bench.set("a", "1")
    block = bench.block(
        text, sandbox_path=str(bench.folder), syntax=syntax, command=note(bench, "x")
    )
    runner = bench.start(block)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(runner.run())
        await bench.until(lambda: ran(bench) == ["x"])
        bench.set("a", "2")
        await bench.until(lambda: ran(bench) == ["x", "x"])
        assert (side.read_text(), side.stat().st_mode & 0o777) == ("2", 0o640)
        bench.set("a", "2")
        await bench.until(3)
        task.cancel()
    assert ran(bench) == ["x", "x"]
    await bench.start(block, once=True).run()
    assert ran(bench) == ["x", "x"]
    # What a failed command is given back is the old text of that file, too.
    bench.set("a", "3")
    block |= {"command": "exit 1", "on_command_error": "rollback"}
    with pytest.raises(RunError):
        await bench.start(block, once=True).run()
    assert side.read_text() == "2"


@pytest.mark.anyio
async def test_children_are_told_once_of_files_that_change_together(
    bench: Bench,
) -> None:
    told: list[str] = []
    for key in "ab":
        bench.set(key, "1")
    blocks = [bench.block(f"{{{{ key('{key}') }}}}", key) for key in "ab"]
    blocks.append(bench.block("{{ key('b') }}", "c", on_change="restart"))
    runner = Runner(
        settings_from_dict({"template": blocks}), print, on_pass=told.append
    )
    bench.runner, bench.views.on_change = runner, runner.changed
    runner.prepare(bench.views)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(runner.run())
        await bench.until(lambda: told)
        assert told == ["restart"]
        told.clear()
        bench.set("a", "2")
        await bench.until(lambda: bench.out("a") == "2")
        bench.set("b", "2")
        await bench.until(lambda: "restart" in told)
        task.cancel()
    assert [action for action in told if action != "none"] == ["restart"]


@pytest.mark.anyio
async def test_a_missing_key_is_waited_for(bench: Bench) -> None:
    bench.set("a", None)
    runner = bench.start(bench.block("{{ key('a') }}"))
    async with asyncio.TaskGroup() as group:
        task = group.create_task(runner.run())
        await bench.until(1)
        assert not (bench.folder / "out").exists()
        bench.set("a", "here")
        await bench.until(2)
        task.cancel()
    assert bench.out() == "here"


@pytest.mark.anyio
async def test_missing_keys_fail_all_named_when_told_so(bench: Bench) -> None:
    for key in "abc":
        bench.set(key, None if key != "b" else "x")
    runner = bench.start(
        bench.block("{{ key('a') }}{{ key('b') }}{{ key('c') }}"),
        err_on_failed_lookup=True,
    )
    with pytest.raises(RunError, match=r"contents waits for key a, key c$"):
        await runner.run()


@pytest.mark.anyio
async def test_once_gives_up_in_time_and_names_what_it_waits_for(
    bench: Bench,
) -> None:
    runner = bench.start(
        bench.block("{{ key('a') }}{{ service('web') }}"), once=True, once_timeout=0.01
    )
    with pytest.raises(RunError, match=r"waits for key a, service web \(passing\)"):
        await runner.run()


@pytest.mark.anyio
async def test_the_missing_timeout_ends_a_daemon(bench: Bench) -> None:
    bench.set("a", None)
    runner = bench.start(bench.block("{{ key('a') }}"), missing_timeout=0.01)
    with pytest.raises(RunError, match=r"gave up after 0\.01s.* key a"):
        await runner.run()


@pytest.mark.anyio
async def test_a_dry_run_prints_and_writes_nothing(bench: Bench) -> None:
    (bench.folder / "same").write_text("s")
    await bench.start(
        bench.block("new", command=note(bench, "x")),
        bench.block("s", "same"),
        {"contents": "nowhere"},
        once=True,
        dry=True,
    ).run()
    assert bench.printed == [
        f"> {bench.folder}/out\nnew",
        "> (no destination)\nnowhere",
    ]
    assert [path.name for path in bench.folder.iterdir()] == ["same"]


@pytest.mark.anyio
async def test_the_log_says_what_changed_and_why(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    bench.set("a", "secret-1")
    runner = bench.start(bench.block("x\n{{ key('a') }}\n"))
    with caplog.at_level(logging.INFO, "pyconsul_template"):
        async with asyncio.TaskGroup() as group:
            task = group.create_task(runner.run())
            await bench.until(1)
            bench.set("a", "secret-2")
            await bench.until(2)
            task.cancel()
    out = bench.folder / "out"
    assert caplog.messages == [
        f"wrote {out}: +2 -0 lines (first render)",
        f"wrote {out}: +1 -1 lines (key a)",
    ]


@pytest.mark.anyio
async def test_commands_learn_what_changed(bench: Bench) -> None:
    text = 'printf "%s|%s|%s" "$CT_DESTINATION" "$CT_CHANGED" "$CONSUL_HTTP_ADDR"'
    command = f"{text} > {bench.folder}/ran"
    await bench.start(bench.block("1", command=command), once=True).run()
    out = bench.folder / "out"
    assert ran(bench) == [f"{out}|{out}|http://127.0.0.1:8500"]


@pytest.mark.anyio
async def test_an_outage_is_told_once_and_its_end_too(
    bench: Bench, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyconsul_template.engine.runner.OUTAGE_CHECK_S", 0.001)
    runner = bench.start(bench.block("{{ key('a') }}{{ key('b') }}"))
    async with asyncio.TaskGroup() as group:
        task = group.create_task(runner.run())
        await bench.until(1)
        for key in "ab":
            bench.views.get(Q.kv_key(key)).error = TransportError("refused")
        await bench.until(lambda: len(caplog.messages) == 1)
        for key in "ab":
            bench.views.get(Q.kv_key(key)).error = None
        await bench.until(lambda: len(caplog.messages) == 2)
        task.cancel()
    assert caplog.messages == [
        "2 of 2 queries are failing; first error: refused",
        "all queries succeed again",
    ]


KEY_PAIR = '{{ key "a" | writeToFile "key" "" "" "0600" }}{{ key "a" }}'


@pytest.fixture
def in_folder(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> Bench:
    monkeypatch.chdir(bench.folder)
    return bench


async def render_once(bench: Bench, value: str, text: str, **extra: Any) -> None:
    bench.set("a", value)
    await bench.start(bench.block(text, syntax="gotemplate", **extra), once=True).run()


@pytest.mark.anyio
async def test_write_to_file_with_empty_permissions_keeps_the_mode(in_folder):
    file = in_folder.folder / "f"
    file.touch(0o600)
    await render_once(in_folder, "x", '{{ key "a" | writeToFile "f" "" "" "" }}')
    assert (file.read_text(), file.stat().st_mode & 0o777) == ("x", 0o600)


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("old", "value", "flags", "expected"),
    [  # Observed in consul-template 0.43.1
        ("old", "new", "newline", "new\n"),
        ("old", "", "newline", "old"),
        ("old", "", "append,newline", "old"),
        ("old", " ", "", " "),
        ("", "", "newline", "\n"),
        (None, "", "", ""),
    ],
)
async def test_preserve_on_empty(in_folder, old, value, flags, expected):
    file = in_folder.folder / "f"
    if old is not None:
        file.write_text(old)
        file.chmod(0o644)
    call = f'writeToFile "f" "" "" "0600" "preserve_on_empty,{flags}"'
    await render_once(in_folder, value, f'{{{{ key "a" | {call} }}}}')
    assert (file.read_text(), file.stat().st_mode & 0o777) == (expected, 0o600)


@pytest.mark.anyio
async def test_preserve_on_empty_keeps_what_the_same_render_has_written(in_folder):
    call = 'writeToFile "f" "" "" "" "preserve_on_empty"'
    await render_once(in_folder, "x", f'{{{{ key "a" | {call} }}}}{{{{ {call} "" }}}}')
    assert in_folder.out("f") == "x"


@pytest.mark.anyio
async def test_a_write_and_an_append_are_compared_as_one_file(in_folder: Bench) -> None:
    bench = in_folder
    text = (
        '{{ key "a" | writeToFile "sub/bundle" "" "" "0640" "newline" }}'
        '{{ "ca" | writeToFile "sub/bundle" "" "" "" "append" }}'
    )
    for _ in range(2):
        await render_once(bench, "cert", text, command=note(bench, "x"))
    assert (bench.out("sub/bundle"), ran(bench)) == ("cert\nca", ["x"])
    assert (bench.folder / "sub/bundle").stat().st_mode & 0o777 == 0o640
    append = '{{ key "a" | writeToFile "sub/bundle" "" "" "" "append" }}'
    await render_once(bench, "+", append)
    dry = bench.block(append, syntax="gotemplate")
    await bench.start(dry, once=True, dry=True).run()
    assert bench.out("sub/bundle") == "cert\nca+"


@pytest.mark.anyio
async def test_a_failed_check_keeps_the_extra_files(in_folder: Bench) -> None:
    bench = in_folder
    # It needs the key at its path, and the new key equal to the new output.
    check = (
        'test -f key && cmp "$CHECK_FILE" "$(echo "$CHECK_EXTRA_FILES" | cut -f2)" '
        '&& grep -q good "$CHECK_FILE"'
    )
    with pytest.raises(RunError, match="check"):
        await render_once(bench, "bad", KEY_PAIR, check=check)
    assert os.listdir(bench.folder) == []
    for value in ("good", "good too"):
        await render_once(bench, value, KEY_PAIR, check=check)
    with pytest.raises(RunError, match="check"):
        await render_once(bench, "bad", KEY_PAIR, check=check)
    assert (bench.out(), bench.out("key")) == ("good too", "good too")
    assert sorted(os.listdir(bench.folder)) == ["key", "out"]


@pytest.mark.anyio
@pytest.mark.parametrize("step", ["_write_new", "commit"])
@pytest.mark.parametrize("kind", ["file", "for_each", "atomic_dir"])
async def test_a_failed_write_changes_nothing_and_is_retried(
    in_folder: Bench, monkeypatch: pytest.MonkeyPatch, step: str, kind: str
) -> None:
    bench, is_full, original = in_folder, False, getattr(files, step)

    def fail_on_last(staged: Any, *args: Any) -> None:
        if is_full and staged.final.name == "last":
            with files.file_errors(staged.final):
                raise OSError(errno.ENOSPC, "No space left on device")
        original(staged, *args)

    monkeypatch.setattr(files, step, fail_on_last)
    monkeypatch.setattr(commands, "COMMAND_RETRY_S", 0.01)
    text = KEY_PAIR + '{{ key "a" | writeToFile "last" "" "" "" }}'
    block = bench.block(text, syntax="gotemplate")
    names, config = ["key", "last", "out"], {}
    if kind == "for_each":
        block = bench.block(
            KEY_PAIR, "{{ item }}", syntax="gotemplate", for_each="['out', 'last']"
        )
    elif kind == "atomic_dir":
        block |= {"destination": "out", "atomic_dir": "live"}
        config = {"atomic_dir": {"live": {"path": str(bench.folder / "live")}}}
        names[2] = "live/out"
    bench.set("a", "1")
    runner = bench.start(block, **config)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(runner.run())
        await bench.until((bench.folder / names[2]).exists)
        is_full = True
        bench.set("a", "2")
        await bench.until(lambda: "No space" in runner.states[0].error)
        assert [bench.out(name) for name in names] == ["1"] * 3
        is_full = False
        await bench.until(lambda: not runner.states[0].error)
        assert [bench.out(name) for name in names] == ["2"] * 3
        task.cancel()


def test_a_full_disk_keeps_a_file_that_is_written_in_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, write = tmp_path / "mounted", os.write
    path.write_text("old")
    staged = files.stage(files.Target(path=path, atomic="never"), b"new and longer")

    def write_one_byte(descriptor: int, data: bytes) -> int:
        if os.fstat(descriptor).st_size > 5:
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(descriptor, data[:1])

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", write_one_byte)
        with pytest.raises(files.WriteError, match="No space"):
            files.commit(staged)
    assert path.read_text() == "old"
