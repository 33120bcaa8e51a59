"""Try the current output of all files that one command has rejected, at once.

A search judges a file against the old content of the others, so two valid files can
wait for each other. The joint attempt follows a pass and has only the rejected files,
so its rollback does not take another file's change with it.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Mapping

import anyio

from pyconsul_template.actions.commands import COMMAND_RETRY_MAX_S, retry_delay
from pyconsul_template.engine.keeper import Keeper, RenderLoop


class SharedCommand:
    """Makes one joint attempt after a change of any of the command's files."""

    def __init__(
        self, loop: RenderLoop, keepers: Mapping[int, Keeper], files: set[int]
    ) -> None:
        self._loop, self._files = loop, files
        self._keepers = {i: keeper for i, keeper in keepers.items() if i in files}
        self._plans = [loop.states[index].plan for index in sorted(files)]
        waits = (plan.wait.max_s for plan in self._plans if plan.wait)
        self._delay_max_s = max([COMMAND_RETRY_MAX_S, *waits])
        """Files that change all the time must not postpone an attempt indefinitely."""
        self._attempts = 0
        self._at = math.inf

    def _is_rolled_back(self, index: int) -> bool:
        plan = self._loop.states[index].plan
        return bool(self._loop.delivery.commands.rollbacks.error(plan))

    def _rejected(self) -> set[int]:
        held = {i for i, keeper in self._keepers.items() if keeper.is_held_by_command}
        return held.union(filter(self._is_rolled_back, self._files))

    def updated(self, indexes: Iterable[int]) -> None:
        """Record the templates that a pass has rendered."""
        changed = set(filter(self._has_changed, self._files.intersection(indexes)))
        if not (rejected := self._rejected()):
            self._at, self._attempts = math.inf, 0
        elif any(rejected - {index} for index in changed):
            at = anyio.current_time() + retry_delay(self._attempts + 1)
            self._at = min(self._at, at)

    def _has_changed(self, index: int) -> bool:
        # A retry is no change: a timer must not install a bad file again and again.
        state = self._loop.states[index]
        return bool(state.causes) or not (
            state.has_failed or self._is_rolled_back(index)
        )

    def next_timer(self) -> float:
        """Return when the attempt is due, or infinity."""
        if self._at == math.inf:
            return math.inf
        delivery, engine = self._loop.delivery, self._loop.engine
        latest = self._at + self._delay_max_s
        if delivery.commands.gate.is_closed or any(
            map(delivery.is_untried, self._plans)
        ):
            return latest
        # It must not apply the changes that `wait` is still combining.
        waits = (engine.due_at(index) or 0.0 for index in self._rejected())
        return min(max([self._at, *waits]), latest)

    async def attempt(self) -> None:
        """Install the rejected files' current output, and run the command once."""
        loop, delivery = self._loop, self._loop.delivery
        self._at = math.inf
        if any(map(delivery.is_untried, self._plans)):
            await delivery.run_together(self._plans, loop.engine)
            await loop.settle()
        if not (rejected := sorted(self._rejected())):
            return
        await delivery.commands.gate.wait_open()
        self._attempts += 1
        plans = [loop.states[index].plan for index in rejected]
        try:
            for index in rejected:
                await loop.update(index, is_joint=True)
            await delivery.run_together(plans, loop.engine)
        except asyncio.CancelledError:
            for plan in plans:  # The attempt is probably bad.
                delivery.commands.undo_untried(plan)
            raise
        await loop.settle(joint=rejected)


def shared_commands(
    loop: RenderLoop, keepers: Mapping[int, Keeper]
) -> list[SharedCommand]:
    """Return the commands that a template with a keeper shares with another one."""
    if loop.settings.rollout:  # It would blame its own change for a failed attempt.
        return []
    plans = {i: p for i, p in enumerate(loop.settings.templates) if not p.atomic_dir}
    commands = dict.fromkeys(plans[i].command for i in keepers if plans[i].rolls_back)
    groups = {c: {i for i in plans if plans[i].command == c} for c in commands if c}
    shared = {command: files for command, files in groups.items() if len(files) > 1}
    loop.delivery.commands.shared = set(shared)
    return [SharedCommand(loop, keepers, files) for files in shared.values()]
