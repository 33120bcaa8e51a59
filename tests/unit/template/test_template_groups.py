"""Notify groups, on a clock of numbers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from template_settings import settings_from_dict

from pyconsul_template.actions.commands import Change
from pyconsul_template.actions.groups import Groups
from pyconsul_template.settings.plans import GroupPlan, Settings


class Timers:
    """When each template is due; those in ``rendered`` were complete once."""

    def __init__(self, *rendered: int) -> None:
        self.rendered = set(rendered)
        self.due: dict[int, float] = {}

    def has_output(self, index: int) -> bool:
        return index in self.rendered

    def due_at(self, index: int) -> float | None:
        return self.due.get(index)

    def all_have_output(self) -> bool:
        return True


def settings(**group: object) -> Settings:
    """Two templates of a group, and one of none."""
    blocks = [
        {"contents": "", "destination": f"/x/{n}", "notify": "g" if n < 2 else ""}
        for n in range(3)
    ]
    return settings_from_dict({"template": blocks, "notify": {"g": group}})


def change(
    one: Settings, index: int, undo: Callable[[], None] = lambda: None
) -> Change:
    plan = one.templates[index]
    assert plan.target is not None
    return Change(plan, plan.target, undo)


def released(groups: Groups, timers: Timers, now: float) -> list[Change]:
    return asyncio.run(groups.release(timers, now))


def paths(found: list[Change]) -> list[Path]:
    return [change.target.path for change in found]


def test_it_waits_for_the_last_write_and_for_timers() -> None:
    one = settings(window="1s")
    groups, timers = Groups(one.groups, once=False), Timers(0, 1)
    assert not groups.accept(change(one, 2), 0.0)
    assert groups.accept(change(one, 0), 10.0)
    assert groups.next_timer(timers) == 11.0
    timers.due[1] = 14.0
    assert groups.next_timer(timers) == 15.0
    assert released(groups, timers, 14.9) == []
    timers.due.clear()
    assert groups.accept(change(one, 1), 14.0)
    assert released(groups, timers, 14.9) == []
    assert paths(released(groups, timers, 15.0)) == [Path("/x/0"), Path("/x/1")]
    assert groups.next_timer(timers) is None


def test_it_waits_no_longer_than_the_limit() -> None:
    one = settings(window="1s")
    assert one.groups == (GroupPlan("g", dict(enumerate(one.templates[:2])), 1, True),)
    groups, timers = Groups(one.groups, once=False), Timers(0, 1)
    for now in range(20):
        groups.accept(change(one, 0), float(now))
        assert released(groups, timers, float(now)) == []
    assert paths(released(groups, timers, 20.0)) == [Path("/x/0")]


def test_no_command_before_each_member_is_there() -> None:
    one = settings()
    groups, timers = Groups(one.groups, once=False), Timers(0)
    groups.accept(change(one, 0), 0.0)
    assert groups.next_timer(timers) is None
    assert released(groups, timers, 1e6) == []
    timers.rendered.add(1)
    assert paths(released(groups, timers, 1e6)) == [Path("/x/0")]
    one = settings(all_rendered_first=False)
    groups, timers = Groups(one.groups, once=False), Timers(0)
    groups.accept(change(one, 0), 0.0)
    assert paths(released(groups, timers, 0.05)) == [Path("/x/0")]


def test_a_roll_back_returns_to_what_the_command_saw() -> None:
    one = settings()
    groups, timers = Groups(one.groups, once=True), Timers(0, 1)
    undone: list[str] = []
    groups.accept(change(one, 0, lambda: undone.append("seen")), 0.0)
    groups.accept(change(one, 0, lambda: undone.append("not seen")), 0.0)
    (found,) = released(groups, timers, 0.0)
    found.undo()
    assert undone == ["seen"]
    groups.accept(change(one, 1), 0.0)
    assert paths(groups.release_all()) == [Path("/x/1")]
    assert groups.release_all() == []
