"""Count and log whether a change reached HAProxy at run time or needs a reload."""

from __future__ import annotations

import logging
from typing import Protocol

from pyconsul_template.actions.commands import Change, Commands
from pyconsul_template.actions.groups import Groups
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.reload_command import purpose
from pyconsul_template.output.state import TemplateState
from pyconsul_template.settings.plans import NONE, TemplatePlan

log = logging.getLogger("pyconsul_template")

PENDING = "a reload was already pending"


class Scheduler(Protocol):
    """The commands and child reloads that follow changed files."""

    commands: Commands
    groups: Groups

    def changed(self, change: Change) -> None:
        """Schedule the command and the child action for a changed file."""
        ...

    def queue_child_action(self, change: Change) -> None:
        """Schedule the reload or restart of the children for a changed file."""
        ...

    def unapplied(self) -> list[Change]:
        """Return the changes whose command is postponed, due or has failed."""
        ...

    def relies_on_child(self, plan: TemplatePlan) -> bool:
        """Return whether a template has no command, but there are children."""
        ...

    def is_child_pending(self, plan: TemplatePlan) -> bool:
        """Return whether a template relies on a child that will start or reload."""
        ...


def is_related(one: TemplatePlan, other: TemplatePlan) -> bool:
    """Return whether ``other`` is for the HAProxy whose socket ``one`` names."""
    is_same_command = one.command is not None and one.command == other.command
    return is_same_command or one.haproxy == other.haproxy


def has_reload(scheduler: Scheduler, plan: TemplatePlan) -> bool:
    """Return whether a template has a command, or a child that it reloads."""
    is_child = scheduler.relies_on_child(plan) and plan.child_action != NONE
    return plan.command is not None or is_child


def report_update(state: TemplateState, what: str) -> None:
    """Count and log a runtime update."""
    state.runtime_updates += 1
    log.info("haproxy at %s: updated %s, no reload", state.plan.haproxy, what)


async def fall_back(
    scheduler: Scheduler,
    state: TemplateState,
    error: ReloadRequiredError,
    *,
    is_safe: bool = False,
) -> None:
    """Count and log a reload; ``is_safe`` means that the error shows no secret."""
    plan, counts, reason = state.plan, state.haproxy_reloads, error.reason
    counts[reason] = counts.get(reason, 0) + 1
    # HAProxy's replies can quote the file.
    is_safe |= reason in ("socket", "content", "group", "command")
    is_hidden = state.has_secrets and not is_safe
    text = state.haproxy_reload_reason = reason if is_hidden else str(error)
    state.redacted_reload_reason = "" if is_safe else error.redacted
    if not has_reload(scheduler, plan):
        message = "haproxy at %s: %s; reload HAProxy, because %s has no command"
        log.warning(message, plan.haproxy, text, plan.name)
        return
    report = log.warning if error.is_failure else log.info
    report("haproxy at %s: %s; falling back to a reload", plan.haproxy, text)
    if plan.command is None and not scheduler.is_child_pending(plan):
        await scheduler.commands.expect_child_reload(plan)


def purpose_of(plan: TemplatePlan) -> str:
    """Classify a template's command, or return ``""`` if it has none."""
    return purpose(plan.command, plan.command_only_reloads) if plan.command else ""
