"""Track the templates that a rollback has left out of date. This module does no I/O.

A failed command cannot tell which of its files was bad, so all are rolled back. When
one of them is current again, the cause might have gone, and the others are retried.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from pyconsul_template.settings.plans import Command, TemplatePlan


class _Failure(Struct):
    plan: TemplatePlan
    error: str
    """It is empty for a file that shares the command, but does not roll back."""
    is_rewritten: bool = False
    needs_retry: bool = False


class Rollbacks:
    """The templates whose last change ended in a rollback."""

    def __init__(self) -> None:
        self._failures: dict[str, _Failure] = {}

    def add(self, plan: TemplatePlan, error: str) -> None:
        """Record that a template's change was part of a rollback."""
        error = error if plan.rolls_back else self.error(plan)
        self._failures[plan.output_name] = _Failure(plan, error)

    def error(self, plan: TemplatePlan) -> str:
        """Return the command's error if a template is out of date, or else ``""``."""
        failure = self._failures.get(plan.output_name)
        return failure.error if failure else ""

    def rewritten(self, plan: TemplatePlan) -> None:
        """Record that a template's files have its newest output again."""
        if failure := self._failures.get(plan.output_name):
            failure.is_rewritten, failure.needs_retry = True, False

    def settle(self, is_pending: Callable[[TemplatePlan], bool]) -> set[Command]:
        """Forget the current templates; return the commands that have no others."""
        commands: set[Command | None] = set()
        for name, failure in list(self._failures.items()):
            if failure.is_rewritten and not is_pending(failure.plan):
                commands.add(self._failures.pop(name).plan.command)
        for failure in self._failures.values():
            if failure.plan.command in commands and not failure.is_rewritten:
                failure.needs_retry = True
        commands -= {failure.plan.command for failure in self._failures.values()}
        return set(filter(None, commands))

    def pop_retry(self, plan: TemplatePlan) -> bool:
        """Return whether a template's output must be written again, only once."""
        failure = self._failures.get(plan.output_name)
        if failure is None or not failure.needs_retry:
            return False
        failure.needs_retry = False
        return True
