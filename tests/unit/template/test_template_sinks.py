"""Variables and sets of files: when they are given out, and what is refused."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import pytest
from template_settings import settings_from_dict

from pyconsul_template.actions.quiescence import Quiescence
from pyconsul_template.data.result import Outcome, Output, Rendered
from pyconsul_template.errors import ConfigError, OutputError
from pyconsul_template.output import directory_swap as swapping
from pyconsul_template.output.directory_swap import FileContent
from pyconsul_template.output.state import TemplateState
from pyconsul_template.output.variables import Variables
from pyconsul_template.settings import vault_agent
from pyconsul_template.settings.plans import Settings, Target


class Timers:
    """What the engine says of templates' own timers."""

    def __init__(self) -> None:
        self.due: dict[int, float] = {}

    def has_output(self, index: int) -> bool:
        return bool(index + 1)

    def due_at(self, index: int) -> float | None:
        return self.due.get(index)

    def all_have_output(self) -> bool:
        return True


def settings(**keys: Any) -> Settings:
    return settings_from_dict(keys)


class Given:
    """The variables of some blocks, and the states of their templates."""

    def __init__(self, once: bool = False, **blocks: Any) -> None:
        self.settings = settings(
            once=once, env_template=blocks, exec={"command": ["true"]}
        )
        self.states = [TemplateState(plan) for plan in self.settings.templates]
        self.variables = Variables(self.settings, self.states)
        self.timers = Timers()

    def take(self, index: int, content: bytes, now: float) -> bool:
        """Give a new text; return whether it is another."""
        written = self.states[index].written
        outcome = Outcome[Any](frozenset(), frozenset(), frozenset())
        plan = self.settings.templates[index]
        output = Output(index, plan, Rendered(content, outcome))
        self.variables.accept(output, now)
        return self.states[index].written > written

    def settle(self, now: float) -> bool:
        """Give out what is due; return whether nothing is held back."""
        self.variables.release(self.timers, now)
        return self.variables.is_published

    def next_timer(self) -> float | None:
        return self.variables.next_timer(self.timers)

    def of(self, child: str) -> dict[str, str]:
        return self.variables.for_child(child)


def test_changes_wait_for_one_another_but_not_for_ever() -> None:
    blocks = [{"contents": "", "wait": wait} for wait in ("0s", "1s:30s")]
    plans = settings_from_dict({"template": blocks}, dry=True).templates
    timers, quiet = Timers(), Quiescence(dict(enumerate(plans)), 1.0)
    assert quiet.due_at(timers) is None
    quiet.changed(100.0)
    assert quiet.due_at(timers) == 101.0
    quiet.changed(100.5)
    assert quiet.due_at(timers) == 101.5
    timers.due[1] = 105.0
    assert quiet.due_at(timers) == 106.0
    timers.due[1] = 200.0
    assert quiet.due_at(timers) == 131.0
    timers.due[7] = 1.0
    quiet.done()
    assert quiet.due_at(timers) is None
    assert not quiet.has_changed


def test_the_first_values_are_given_together_at_once() -> None:
    found = Given(A={"contents": "1"}, B={"contents": "2"})
    assert found.take(0, b"one\n", 10.0)
    assert not found.settle(10.0)
    # Nothing to do by the clock while another is not there.
    assert found.next_timer() is None
    assert found.of("") == {}
    assert found.take(1, b"two\n\n", 10.0)
    assert found.settle(10.0)
    assert found.of("") == {"A": "one", "B": "two\n"}


def test_later_values_are_given_once_they_rest() -> None:
    found = Given(A={"contents": "1"}, B={"contents": "2"})
    found.take(0, b"1", 0.0)
    found.take(1, b"1", 0.0)
    assert found.settle(0.0)
    assert not found.take(0, b"1", 5.0)
    assert found.settle(5.0)
    assert found.take(0, b"2", 6.0)
    assert not found.settle(6.0)
    assert found.take(1, b"2", 6.04)
    assert found.next_timer() == pytest.approx(6.09)
    assert found.of("") == {"A": "1", "B": "1"}
    assert found.settle(6.1)
    assert found.of("") == {"A": "2", "B": "2"}
    assert found.next_timer() is None


def test_with_once_nothing_waits() -> None:
    found = Given(once=True, A={"contents": "1"})
    found.take(0, b"1", 0.0)
    assert found.settle(0.0)
    found.take(0, b"2", 0.0)
    assert found.settle(0.0)
    assert found.of("") == {"A": "2"}


@pytest.mark.parametrize(
    ("content", "words"),
    [(b"a\0", "NUL"), (b"x" * 131_070, "over 131071 bytes"), (b" ", "empty")],
)
def test_a_value_that_cannot_be_is_refused(content: bytes, words: str) -> None:
    found = Given(A={"contents": "1", "on_empty": "keep"})
    with pytest.raises(OutputError, match=words):
        found.take(0, content, 0.0)
    assert not found.settle(0.0)


def test_bytes_that_are_no_text_reach_the_environment() -> None:
    found = Given(A={"contents": "1"})
    found.take(0, b"\xff", 0.0)
    found.settle(0.0)
    assert os.fsencode(found.of("")["A"]) == b"\xff"


def template(**keys: Any) -> dict[str, Any]:
    return {"contents": "x", "destination": "f", "atomic_dir": "s", **keys}


@pytest.mark.parametrize(
    ("block", "more", "words"),
    [
        ({"path": "l"}, {"command": "x"}, "command is not allowed in a template of an"),
        ({"path": "l"}, {"backup": True}, "backup is not allowed in a template of an"),
        ({"path": "l"}, {"run_at_start": "always"}, "run_at_start is not allowed"),
        ({"path": "l"}, {"symlinks": "replace"}, "symlinks is not allowed"),
        ({"path": "l"}, {"healthy": {"service": "x"}}, "healthy is not allowed"),
        ({"path": "l"}, {"destination": "/etc/f"}, "is not relative to"),
        ({"path": "l"}, {"destination": "../f"}, "is not relative to"),
        ({"path": "l"}, {"destination": ""}, "destination is missing"),
        ({"path": "l"}, {"atomic_dir": "t"}, "there is no atomic_dir 't'"),
        ({"path": ""}, {}, "is not a valid link path"),
        ({"path": "/"}, {}, "is not a valid link path"),
        ({"path": "l/../m"}, {}, "is not a valid link path"),
        ({"path": "l", "keep": -1}, {}, "keep -1 is not from 0 to 1000"),
        ({"path": "l", "perms": "0999"}, {}, "perms: "),
        ({"path": "l", "perms": "70000"}, {}, "perms"),
        ({"path": "l", "window": "x"}, {}, "window: "),
    ],
)
def test_a_wrong_set_is_told(
    block: dict[str, Any], more: dict[str, Any], words: str
) -> None:
    with pytest.raises(ConfigError, match=words):
        settings(atomic_dir={"s": block}, template=[template(**more)])


def test_sets_have_members_and_paths_of_their_own() -> None:
    with pytest.raises(ConfigError, match="no template has atomic_dir = 's'"):
        settings(
            atomic_dir={"s": {"path": "l"}},
            template=[{"contents": "x", "destination": "f"}],
        )
    both = {"s": {"path": "l"}, "t": {"path": "./l"}}
    with pytest.raises(ConfigError, match="two blocks have the same path"):
        settings(atomic_dir=both, template=[template(), template(atomic_dir="t")])


def test_a_template_of_a_set_shows_its_command() -> None:
    found = settings(
        atomic_dir={"s": {"path": "l", "command": "reload it"}},
        template=[template(), {"contents": "x", "destination": "g"}],
    )
    assert [str(plan.command) for plan in found.templates] == ["reload ...", "None"]
    assert found.templates[0].destination == str(Path("l/f").absolute())


def text(content: bytes, mode: int | None = None) -> FileContent:
    return FileContent(content, Target(path=Path("/unused"), mode=mode))


def versions(folder: Path) -> list[str]:
    return sorted(name for name in os.listdir(folder) if name.startswith(".l."))


def test_a_set_is_switched_whole_and_back(tmp_path: Path) -> None:
    link = tmp_path / "l"
    assert swapping.live_files(link) is None
    first = {"a": text(b"1", 0o600), "d/e/b": text(b"2")}
    one = swapping.prepare(link, first, None)
    assert not link.exists()
    swapping.switch(one)
    live = swapping.live_files(link)
    assert live is not None
    assert swapping.changed_names(live, first) == []
    second = {"a": text(b"1"), "c": text(b"3")}
    assert swapping.changed_names(live, second) == ["c", "d/e/b"]
    two = swapping.prepare(link, second, live, mode=0o750)
    assert (link / "d/e/b").read_bytes() == b"2"
    swapping.switch(two)
    assert sorted(os.listdir(link)) == ["a", "c"]
    # Without one of its own a file keeps the mode it had.
    assert (link / "a").stat().st_mode & 0o777 == 0o600
    assert (link / "c").stat().st_mode & 0o777 == 0o644
    assert link.stat().st_mode & 0o777 == 0o750
    for _ in range(2):
        swapping.undo(two)
        assert (link / "d/e/b").read_bytes() == b"2"
    swapping.undo(one)
    assert not link.is_symlink()


def test_old_sets_are_removed_and_nothing_else(tmp_path: Path) -> None:
    link = tmp_path / "l"
    others = (".l", ".l.20261121T101010.000000-ab", ".lx", ".l.d", ".m.20261121")
    for name in others:
        (tmp_path / name).mkdir()
    (tmp_path / "kept").mkdir()
    # A link so named is none of ours, nor is a file.
    own = ".l.20261121T101010.00000{}-0123456789ab"
    (tmp_path / own.format(1)).symlink_to("kept")
    (tmp_path / own.format(2)).touch()
    swaps: list[swapping.Swap] = []
    for number in range(4):
        swap = swapping.prepare(link, {"a": text(b"%d" % number)}, None)
        swapping.switch(swap)
        swaps.append(swap)
    swapping.remove_old_versions(link, 2)
    assert [swap.directory.exists() for swap in swaps] == [False, True, True, True]
    swapping.undo(swaps[3])
    swapping.remove_old_versions(link, 0)
    assert [swap.directory.exists() for swap in swaps] == [False, False, True, False]
    for name in (*others, "kept", own.format(1), own.format(2)):
        assert (tmp_path / name).exists(), name


def test_what_is_no_link_is_left_alone(tmp_path: Path) -> None:
    (tmp_path / "l").mkdir()
    with pytest.raises(OutputError, match="not a symbolic link; move it away first"):
        swapping.live_files(tmp_path / "l")
    with pytest.raises(OutputError, match="outside of"):
        swapping.prepare(tmp_path / "m", {}, None, root=tmp_path / "l")
    assert sorted(os.listdir(tmp_path)) == ["l"]


def test_a_failure_leaves_no_folder(tmp_path: Path) -> None:
    broken = {"a": text(b"1"), "a/b": text(b"2")}
    with pytest.raises(OutputError):
        swapping.prepare(tmp_path / "l", broken, None)
    assert versions(tmp_path) == []


def test_the_process_supervisor_of_vault_agent() -> None:
    def read(**keys: str) -> Settings:
        values = {"exec": {"command": ["true"], **keys}}
        variables = {"A": {"contents": "1"}}
        return settings(env_template=variables, **vault_agent.translate(values, "f"))

    [child] = read(restart_on_secret_changes="always").children
    assert child.command.kill_signal == signal.SIGTERM
    [child] = read(restart_stop_signal="SIGUSR1").children
    assert child.command.kill_signal == signal.SIGUSR1
    with pytest.raises(ConfigError, match="-on-change=none"):
        read(restart_on_secret_changes="never")


def test_top_level_keys_of_vault_agent_without_effect_are_accepted() -> None:
    values = {
        "log_format": "standard",
        "disable_idle_connections": ["auto-auth"],
        "telemetry": {"disable_hostname": True, "statsd_address": "127.0.0.1:8125"},
    }
    read = settings(
        template={"contents": "1", "destination": "o"},
        **vault_agent.translate(values, "f"),
    )
    assert read.telemetry.statsd_address == "127.0.0.1:8125"
    with pytest.raises(ConfigError, match='only "standard"'):
        vault_agent.translate({"log_format": "json"}, "f")
