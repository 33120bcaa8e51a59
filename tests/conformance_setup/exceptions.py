"""Run the conformance suite with the exceptions of ``exceptions.toml``.

The suite in ``conformance/`` is an unchanged copy, so this script extends its
comparison from the outside. Its first argument names the lists of exemptions, separated
by commas. The others are those of ``conformance/run.py``.
"""

from __future__ import annotations

import re
import runpy
import sys
import tomllib
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

HERE = Path(__file__).parent
TESTS = HERE.parent
sys.path += [str(TESTS), str(TESTS / "conformance"), str(TESTS / "support")]

import server  # noqa: E402
import steps  # noqa: E402
from match import Comparison  # noqa: E402
from running_agent import free_ports  # noqa: E402

from conformance_setup import exemptions  # noqa: E402

EXCEPTIONS = tomllib.loads((HERE / "exceptions.toml").read_text())["exception"]


@dataclass(frozen=True)
class AllowingFields(Comparison):
    added: frozenset[str] = frozenset()
    missing: frozenset[str] = frozenset()

    def _objects(self, expected, actual, path):
        expected = {
            key: value
            for key, value in expected.items()
            if key in actual or key not in self.missing
        }
        known = {
            key: value
            for key, value in actual.items()
            if key in expected or key not in self.added
        }
        for key, value in actual.items():
            # A map that has only added fields was nil or omitted in the recording.
            is_added = isinstance(value, dict) and value and value.keys() <= self.added
            if is_added and key not in expected:
                known.pop(key, None)
            elif is_added and expected[key] is None:
                known[key] = None
        return super()._objects(expected, known, path)


def has_fields(item, fields):
    return isinstance(item, dict) and fields.items() <= item.items()


def as_recorded(value, exceptions):
    """Return a response with the excepted texts replaced by the recorded ones."""
    if isinstance(value, dict):
        return {key: as_recorded(one, exceptions) for key, one in value.items()}
    if isinstance(value, list):
        added = [one["added_item"] for one in exceptions if "added_item" in one]
        pairs = [
            (item, as_recorded(item, exceptions))
            for item in value
            if not any(has_fields(item, fields) for fields in added)
        ]
        # An item that a pattern removes entirely was not in the recording.
        return [new for old, new in pairs if new != "" or old == ""]
    if isinstance(value, bytes):
        text = as_recorded(value.decode(errors="surrogateescape"), exceptions)
        return text.encode(errors="surrogateescape")
    if isinstance(value, str):
        for one in exceptions:
            if "pattern" in one:
                value = re.sub(one["pattern"], one["recorded"], value)
    return value


class Runner(steps.Runner):
    """Applies the exceptions and exemptions, and fails those that are not used."""

    def __init__(self, servers, program, case, *, listings):
        super().__init__(servers, program, case)
        self._exemptions = exemptions.load(*listings)
        self._exceptions = [
            one
            for one in EXCEPTIONS
            if any(fnmatch(case.name, name) for name in one.get("cases", ()))
        ]
        # The exceptions describe a single pyconsul server and pyconsul's commands.
        self._unused = self._exceptions if listings == ["differences"] else []
        self._exemption = None

    def run(self, step, record=""):
        name = self.case.name
        number = [one is step for one in self.case.steps].index(True) + 1
        self._exemption = self._exemptions.get((name, number))
        is_omitted = (self._exemption and "omitted" in self._exemption.words) or any(
            number in one.get("omitted", {}).get(name, ()) for one in EXCEPTIONS
        )
        found = [] if is_omitted else super().run(step, record)
        if number == len(self.case.steps):
            found += [f"unused exception: {one['name']}" for one in self._unused]
        return found

    def _problems(self, expect, answer, how):
        compare = partial(self._differences, how, self._exceptions)
        found = compare(expect, answer)

        def without(exception):
            others = [one for one in self._exceptions if one is not exception]
            return self._differences(how, others, expect, answer)

        self._unused = [one for one in self._unused if without(one) == found]
        if self._exemption:
            return self._exemption.problems(compare, expect, answer)
        return found

    def _differences(self, how, exceptions, expect, answer):
        added, missing = (
            frozenset(field for one in exceptions for field in one.get(key, ()))
            for key in ("added", "missing")
        )
        how = AllowingFields(how.loose, how.unordered, added, missing)
        if not any(super()._problems(expect, answer, how)):
            return []
        return sorted(super()._problems(expect, as_recorded(answer, exceptions), how))


class Launcher(server.Launcher):
    """Avoids ephemeral ports, which another socket can get before the agent starts."""

    def _free_ports(self):
        return free_ports(len(server.PORT_NAMES))


if __name__ == "__main__":
    server.Launcher = Launcher
    steps.Runner = partial(Runner, listings=sys.argv.pop(1).split(","))
    runpy.run_path(str(TESTS / "conformance" / "run.py"), run_name="__main__")
