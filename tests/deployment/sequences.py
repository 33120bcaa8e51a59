"""Parse, generate and shorten sequences of steps such as ``kill:leader``."""

import random

from deployment.regressions import EXPECTED_FAILURES
from deployment.runner import OPERATIONS

SHORT = """
    edit_template:guide register:api-1 register:api-2
    put:app/c execute:1 ship:good restart:active-lock settle
    transfer_leadership rotate_token:active-lock rotate_token:web-1
    rotate_token:client-2 rotate_token:agent-watch renew_certificates
    rotate_gossip_key narrow_policy:worker narrow_policy:haproxy fire:one observe settle
    ship:crashing delete:app/a kill:active-replicator register:canary-1
    revert cut_link kill:leader put:app/a deregister:api-1 restart:event-watch settle
    lose_quorum restart:worker pause:london observe
"""
"""The sequence for CI. It is written out, so that new operations do not change it."""

UPGRADE = """
    register:api-1 ship:good upgrade_agents put:app/c upgrade_tools:client-1 settle
    ship:good settle ship:crashing upgrade_tools:london upgrade_tools:client-2 revert
    fire:one execute:1 delete:app/a ship:good settle
"""


def all_steps(name):
    return [f"{name}:{choice}" for choice in OPERATIONS[name].choices] or [name]


def parse(text):
    for step in text.split():
        name = step.partition(":")[0]
        valid = all_steps(name) if name in OPERATIONS else OPERATIONS
        if step not in valid:
            raise ValueError(f"unknown step {step}: use {', '.join(sorted({*valid}))}")
    return text.split()


def generate(seed, periods, without=()):
    """Return groups of overlapping operations, each followed by a quiet period.

    ``without`` has the operations or steps to leave out, besides those of known faults.
    """
    without = {*without, *" ".join(EXPECTED_FAILURES.values()).split()}
    rng = random.Random(seed)
    weighted = [
        (step, operation.weight / len(all_steps(name)))
        for name, operation in sorted(OPERATIONS.items())
        for step in all_steps(name)
        if name not in without and step not in without
    ]
    steps = []
    for _ in range(periods):
        group = rng.choices(*zip(*weighted, strict=True), k=rng.randint(2, 6))
        group.sort(key=lambda step: not OPERATIONS[step.partition(":")[0]].when_settled)
        duration = rng.choice(["observe", "observe", *all_steps("sleep")])
        steps += [*group, duration, "settle"]
    return steps


def shorten(steps, still_fails):
    """Remove ever smaller runs of steps, until the failure needs all that remain."""
    size = len(steps)
    while steps:
        size = max(size // 2, 1)
        before, start = steps, 0
        while start < len(steps):
            candidate = steps[:start] + steps[start + size :]
            if still_fails(candidate):
                steps = candidate
            else:
                start += size
        if size == 1 and steps == before:
            break
    return steps
