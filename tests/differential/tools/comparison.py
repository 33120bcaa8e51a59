"""Compare what the subject does in a healthy history with what each reference did."""

import json
from dataclasses import dataclass, field

from differential.tools import scenarios
from differential.tools.exemptions import EXEMPTIONS
from differential.tools.histories import History
from differential.tools.suites import ORIGINAL, REFERENCES


@dataclass
class Verdict:
    problems: list = field(default_factory=list)
    used: set = field(default_factory=set)
    """The trigger's name and the reference's version, for each allowed difference."""


def compare(seed, subject, references):
    """Run the subject until its first unlisted difference."""
    scenario = scenarios.generate(seed)
    expected = {one: one.observations(seed) for one in references if one.scenario(seed)}
    with scenarios.TOOLS[scenario.tool](subject, scenario) as run:
        run.prepare()
        return judge(scenario, expected, run.perform)


def judge(scenario, expected, perform):
    """Judge what ``perform(step, is_expected)`` returns for each step."""
    history, active, used = History(scenario.setup), [], set()
    for number, step in enumerate(scenario.steps):
        history.add(*step)
        active = [
            one
            for one in EXEMPTIONS
            if scenario.tool in one.tools
            and ((one.lasts and one in active) or one.trigger(history))
        ]
        wanted = {
            reference: observed[number] for reference, observed in expected.items()
        }
        check = _Check(history, wanted, active)
        verdict = check.verdict(perform(step, check.passes))
        used |= verdict.used
        if verdict.problems:
            return Verdict([scenario.describe(number + 1), *verdict.problems], used)
        if any(one.ends for one in active):
            break
    return Verdict([], used)


@dataclass
class _Check:
    history: History
    wanted: dict
    exemptions: list

    def passes(self, seen):
        return not self.verdict(seen).problems

    def verdict(self, seen):
        verdict = Verdict()
        for name in sorted({*seen}.union(*self.wanted.values())):
            self._compare_field(name, seen.get(name), verdict)
        for one in self.exemptions:
            if one.requires and not one.requires(self.history, seen):
                verdict.problems.append(
                    f"  {one.name} requires {one.requires.__name__}: {json.dumps(seen)}"
                )
        return verdict

    def _compare_field(self, name, value, verdict):
        covering = [one for one in self.exemptions if one.covers(name)]
        differing = [
            s for s, wanted in self.wanted.items() if wanted.get(name) != value
        ]
        # An exemption must not leave a field without any judge.
        is_unjudged = (
            len(differing) == len(self.wanted)
            and {*REFERENCES} - {ORIGINAL}
            <= {reference.name for reference in differing}
            and not any(one.requires for one in covering)
        )
        for reference in differing:
            allowed = {
                (one.name, reference.version)
                for one in covering
                if reference.version in one.versions
            }
            verdict.used |= allowed
            if is_unjudged or not allowed:
                wanted = json.dumps(self.wanted[reference].get(name))
                verdict.problems.append(
                    f"  {name}: {json.dumps(value)}, but {reference.name}: {wanted}"
                )


def unused(verdicts):
    """Return each exemption that has allowed no difference from one of its versions."""
    listed = {(one.name, version) for one in EXEMPTIONS for version in one.versions}
    return sorted(listed.difference(*(verdict.used for verdict in verdicts)))
