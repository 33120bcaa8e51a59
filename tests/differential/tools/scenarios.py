"""Generate the set-up and the healthy history of a seed."""

import hashlib
import json
import random
from dataclasses import dataclass

from differential.tools import commands
from differential.tools.envconsul import Envconsul
from differential.tools.lock import Lock
from differential.tools.remote_exec import Exec
from differential.tools.replicate import Replicate
from differential.tools.template import Template
from differential.tools.watch import Watch

COMMANDS_FROM = 100_000
"""The first of the seeds that vary only the command of a supervised child."""
SEEDS = (*range(200), 2056, 2058, 2065, *range(COMMANDS_FROM, COMMANDS_FROM + 60))
"""The seeds that have recordings in the repository, and that use every exemption."""
TOOLS = {
    "template": Template,
    "envconsul": Envconsul,
    "replicate": Replicate,
    "watch": Watch,
    "lock": Lock,
    "exec": Exec,
}
# A tool with more kinds of set-up gets more seeds.
_ROTATION = (*TOOLS, "template", "template", *list(TOOLS)[:-1], "template")


@dataclass(frozen=True)
class Scenario:
    name: str
    tool: str
    setup: dict
    steps: list

    @property
    def digest(self):
        """A hash of the scenario, by which an outdated recording is recognized."""
        kind = TOOLS[self.tool]
        inputs = [part(self.setup) for part in (kind.files, kind.arguments, kind.rules)]
        text = json.dumps([self.setup, self.steps, inputs], sort_keys=True)
        return hashlib.sha256(text.encode()).hexdigest()[:12]

    def describe(self, step_count=None):
        setup = " ".join(f"{name}={value}" for name, value in self.setup.items())
        steps = "; ".join(" ".join(map(str, step)) for step in self.steps[:step_count])
        return f"  set-up: {setup}\n  steps: {steps}"


def tool_of(seed):
    rotation = _ROTATION if seed < COMMANDS_FROM else commands.TOOLS
    return rotation[seed % len(rotation)]


def generate(seed):
    tool, rng = tool_of(seed), random.Random(seed)
    if seed < COMMANDS_FROM:
        history = TOOLS[tool].generate(rng)
    else:
        history = commands.generate(tool, rng)
    return Scenario(f"seed{seed:04}", tool, history.setup, history.steps)
