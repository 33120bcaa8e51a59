"""Choose the command that an operator should run next."""

from __future__ import annotations

import shlex
from typing import NamedTuple

from .overview import Overview
from .stamps import EARLY, Mark, key_source, secrets_among


class NextStep(NamedTuple):
    """A command line, and a clause that introduces it."""

    purpose: str
    command: str

    @property
    def action(self) -> str:
        """The subcommand, or ``previous`` for ``revert -previous``."""
        words = self.command.split()
        return "previous" if words[3] == "-previous" else words[2]


def command_line(words: str, prefix: str, label: str = "") -> str:
    """Return a ``pyconsul rollout`` command that is safe to paste into a shell."""
    flags = [f"-version={label}"] if label else []
    operands = ["--", prefix] if prefix.startswith("-") else [prefix]
    return shlex.join(("pyconsul", "rollout", *words.split(), *flags, *operands))


def next_step(overview: Overview) -> NextStep:
    """Return the usual way out of the rollout's state."""
    behind = [host for host in overview.hosts if host.has_backlog]
    is_rotating = any(secrets_among(host.next_sources) for host in behind)
    # A key that changes all the time would outdate the version before it is pasted.
    label = "" if behind and not is_rotating else overview.label

    def step(purpose: str, words: str, label: str = label) -> NextStep:
        return NextStep(purpose, command_line(words, overview.prefix, label))

    def undo(purpose: str) -> NextStep:
        return step(purpose, "revert -previous")

    # After a release of secrets, a revert would undo the earlier keys instead.
    ledger = overview.shared.ledger
    can_undo = not ledger.rotated and any(map(key_source, ledger.before_release))
    if overview.can_promote and not overview.state.paused:
        purpose = "If the change works, let it continue"
        return step(purpose, "promote", overview.trial_label)
    early, regular = _healthy_hosts(overview)
    if overview.halt == "failed" and early and not regular:
        purpose = "Only hosts that run the failed change are healthy"
        return step(f"{purpose}. If it is good, retry it", overview.retry_command)
    if overview.halt and any(map(key_source, overview.unreleased)):
        first = "Repair the unhealthy hosts. " if overview.unavailable else ""
        if overview.halt == "failed" and early:
            purpose = "Some hosts run the failed change, but the released version works"
            return step(f"{purpose}. Unless they need it, restore the keys", "revert")
        if overview.halt == "failed" and overview.is_outage:
            purpose = "No host is healthy. Repair them, write a fix"
            return step(f"{purpose}, or restore the released keys", "revert")
        if is_rotating and overview.halt == "failed":
            purpose = "The hosts try a new secret, and then retry the keys with it"
            return step(f"{purpose}. Wait, or restore the released keys", "revert")
        return step(f"{first}Write a fix, or restore the released keys", "revert")
    if overview.halt:
        return step("Correct the change, or try it again", overview.retry_command)
    if overview.state.paused:
        return step("To continue", "resume")
    if not overview.hosts and can_undo:
        return undo("Start the hosts. If the last change has stopped them, undo it")
    if not overview.hosts:
        purpose = "Start the hosts. If they need a fix, write it and release it"
        return step(purpose, "release", "")
    if overview.is_down and can_undo:
        return undo("If the hosts keep restarting, write a fix or undo the last change")
    if overview.is_down:
        return step("If the hosts keep restarting, write a fix. Then run", "wait", "")
    if overview.is_only_failed and not overview.current and can_undo:
        return undo("No host can run the version. To undo it")
    if overview.is_only_failed:
        purpose = "Repair those hosts, and let them try again"
        return step(purpose, overview.retry_command)
    if any(overview.failure_among(host.next_sources) for host in overview.hosts):
        return step("A failed change gets another trial. To undo it", "revert")
    if overview.last_serving:
        first = "Resume a drained instance, or end its maintenance mode"
        skips = " and skip the trial" if overview.unreleased else ""
        return step(f"{first}. To accept an outage instead{skips}", "release")
    if (overview.unavailable or overview.obstacle) and _is_release_risky(overview):
        purpose = "This version is not proven. Its trial continues automatically"
        return step(f"{purpose}. Wait for the result", "status -watch", "")
    if overview.phase == "running" and overview.unavailable and overview.unreleased:
        purpose = "Hosts are unhealthy. If this version is the fix, release it"
        return step(purpose, "release")
    if overview.phase == "running" and overview.obstacle:
        return step("If you know that the version is good, release it", "release")
    if overview.phase == "running":
        return step("To follow the rollout", "status -watch", "")
    is_unhealthy = bool(overview.unavailable or overview.crashes)
    repair = "Repair the unhealthy hosts"
    if not (overview.unavailable or overview.crash_loops):
        # A container can return under another name, which leaves its crash listed.
        repair = "Repair the crashed hosts, unless they have been replaced"
    if is_unhealthy and can_undo:
        return undo(f"{repair}. If this version is the cause, undo it")
    if ledger.rotated:
        first = repair if is_unhealthy else "No action is needed"
        purpose = f"{first}. If the new secret is wrong, correct it in Vault, and run"
        return step(purpose, "status", "")
    if is_unhealthy:
        return step(f"{repair}, and check again", "status", "")
    if can_undo:
        return undo("No action is needed. If this version is bad, undo it")
    return step("No action is needed. After the next change, run", "wait", "")


def _healthy_hosts(overview: Overview) -> tuple[int, int]:
    """Count the healthy hosts that run the failed keys early, and the other ones."""
    failed = [*filter(key_source, overview.failure.changed if overview.failure else ())]
    healthy = [host for host in overview.hosts if host.is_healthy]
    early = sum(
        any(host.sources.get(name) == Mark(EARLY) for name in failed)
        for host in healthy
    )
    return early, len(healthy) - early


def _is_release_risky(overview: Overview) -> bool:
    """Return whether healthy hosts wait for a change that has no healthy canary."""
    healthy = {host.host: host for host in overview.hosts if not host.is_unavailable}
    members = overview.trial.members.values() if overview.trial else ()
    if members and all(m.has_passed and m.host in healthy for m in members):
        return False
    unreleased = overview.shared.ledger.unreleased
    return any(unreleased(h.next_sources) for h in healthy.values() if not h.is_early)
