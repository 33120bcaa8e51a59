"""The ``env_template`` block, which renders an environment variable for a child.

The values are passed only to child processes. They never appear in logs, the status or
dry runs. This module does no I/O.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence

from pyconsul_support.limits import Limit
from pyconsul_template.actions.quiescence import Quiescence, Timers
from pyconsul_template.data.lookups import BadLookupError
from pyconsul_template.data.redaction import EMPTY_SEQUENCE
from pyconsul_template.data.result import Output, Rendered
from pyconsul_template.errors import (
    CallError,
    OutputError,
    RejectedOutputError,
    SourceError,
    TemplateError,
)
from pyconsul_template.output.state import TemplateState
from pyconsul_template.settings.plans import Settings

log = logging.getLogger("pyconsul_template")
VARIABLE_BYTES_MAX = Limit(128 * 1024 - 1, "template_variable_bytes")
"""Bytes in one `env_template` variable (the Linux limit); a larger value is rejected
and the previous value stays.
"""


class Variables:
    """Holds the rendered values of the ``env_template`` environment variables.

    New values are published, which means passed to the child processes, once they stop
    changing. Times are monotonic seconds.
    """

    def __init__(self, settings: Settings, states: Sequence[TemplateState]) -> None:
        """Set up the configured variables, none of which has been rendered yet.

        ``states`` holds each template's status, in configuration order.
        """
        plans = enumerate(settings.templates)
        self._plans = {index: plan for index, plan in plans if plan.variable}
        self._states = states
        self._quiet = Quiescence(self._plans)
        self._once = settings.once
        self._new: dict[int, str] = {}
        self._published: dict[int, str] | None = None

    def inherit(self, last: Variables) -> None:
        """Copy the values from ``last``, the object used before a configuration reload.

        They stay in use until new values are rendered.
        """
        old = {
            (plan.variable, plan.children): last._new[index]
            for index, plan in last._plans.items()
            if index in last._new
        }
        for index, plan in self._plans.items():
            if (value := old.get((plan.variable, plan.children))) is not None:
                self._new[index] = value

    def accept(self, output: Output, now: float) -> None:
        """Store a template's output as the new value of its environment variable.

        One trailing newline is removed. Raises ``OutputError`` if the value contains
        NUL or is too long, and ``RejectedOutputError`` if ``on_empty`` rejects it.
        """
        index, plan = output.index, output.plan
        assert isinstance(output.result, Rendered)
        content = output.result.content.removesuffix(b"\n")
        before = self._new.get(index)
        if b"\0" in content:
            raise OutputError(f"${plan.variable}: the value has a NUL byte")
        if len(plan.variable) + 1 + len(content) > VARIABLE_BYTES_MAX:
            raise OutputError(f"${plan.variable}: over {VARIABLE_BYTES_MAX} bytes")
        old = None if before is None else before.encode("utf-8", "surrogateescape")
        if reason := plan.output_rules.rejection_reason(old, content):
            text = f"${plan.variable} was not updated: {reason}"
            raise RejectedOutputError(text, is_blank=not content.strip())
        value = content.decode("utf-8", "surrogateescape")
        if value != before:
            self._new[index] = value
            self._quiet.changed(now)
            self._states[index].wrote()
            log.info("$%s is rendered", plan.variable)

    def release(self, timers: Timers, now: float) -> None:
        """Make the newly rendered environment variables available to child processes.

        The initial values become available as soon as every template has been rendered.
        Later values become available once they have stopped changing.
        """
        if len(self._new) == len(self._plans) and timers.all_have_output():
            at = self._quiet.due_at(timers)
            if self._once or self._published is None or (at is not None and at <= now):
                self._published = dict(self._new)
                self._quiet.done()

    @property
    def is_published(self) -> bool:
        """Whether all variables' latest values are available to child processes."""
        return self._published is not None and not self._quiet.has_changed

    def next_timer(self, timers: Timers) -> float | None:
        """Return when changed values can be passed to the child processes.

        Returns ``None`` if no change is pending.
        """
        return None if self._published is None else self._quiet.due_at(timers)

    def for_child(self, child: str) -> dict[str, str]:
        """Return the ``env_template`` variables for the child process ``child``."""
        return {
            plan.variable: value
            for index, value in (self._published or {}).items()
            if child in (plan := self._plans[index]).children or not plan.children
        }


def without_values(error: TemplateError) -> TemplateError:
    """Return the error of an ``env_template``, with any secret message hidden.

    The message is replaced if it might contain part of the variable's value.
    """
    cause = error.__cause__
    if cause is None or isinstance(cause, BadLookupError):
        return error
    while isinstance(cause, CallError) and cause.__cause__ is not None:
        cause = cause.__cause__
    if isinstance(cause, SourceError) or re.fullmatch(EMPTY_SEQUENCE, str(cause)):
        return error
    kind = type(cause).__name__
    text = f"{kind}; the message is hidden because it might contain part of the value"
    return TemplateError(error.path, error.line, text, error.origin)
