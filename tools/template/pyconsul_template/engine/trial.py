"""Follow the renders and commands that one step of a rollout causes."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from pyconsul_client.queries import Query
from pyconsul_template.engine.runner import Runner


class Trial:
    """Reports when changed query results are in effect, and whether they failed."""

    def __init__(self, runner: Runner, queries: Iterable[Query] | None = None) -> None:
        """Follow the templates that use ``queries``, or all templates."""
        self._runner = runner
        indexes = (
            range(len(runner.states)) if queries is None else runner.users(queries)
        )
        self._before = {index: replace(runner.states[index]) for index in indexes}
        self._command_failures = runner.delivery.commands.failures
        self._has_raised = False

    def note_error(self) -> None:
        """Record an error that would have ended the tool."""
        self._has_raised = True

    @property
    def has_written(self) -> bool:
        """Whether the output of a template has changed."""
        states = self._runner.states
        return any(states[i].written != old.written for i, old in self._before.items())

    @property
    def problem(self) -> str:
        """What has failed, or ``""``. It is published, so the log has the details."""
        runner = self._runner
        if runner.delivery.commands.failures != self._command_failures:
            return "a template's command failed"
        for index, before in self._before.items():
            state = runner.states[index]
            if state.renders != before.renders and not runner.is_passing:
                is_idle = runner.delivery.is_idle(runner.engine)
                if state.error or (state.check_error and is_idle):
                    return "a template failed to render, or its output was rejected"
                if runner.engine.lacks_data(index):
                    return "a template needs data that does not exist"
        return "the output could not be applied" if self._has_raised else ""

    @property
    def is_over(self) -> bool:
        """Whether the templates are rendered and their commands have run or failed."""
        runner = self._runner
        is_rendered = all(
            runner.states[index].rendered_at != before.rendered_at
            for index, before in self._before.items()
        )
        is_delivered = runner.delivery.is_idle(runner.engine) or bool(self.problem)
        return is_rendered and is_delivered and not runner.is_passing
