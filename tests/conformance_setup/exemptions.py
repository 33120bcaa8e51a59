"""The lists of conformance steps in which a part of the response may differ.

A line is ``CASE STEP... WORD...  # reason``. The words name what may differ, and the
rest of the response is still compared:

- ``status=200``: this part must have this JSON value instead of the recorded one.
- ``json[*].Meta``: anything at or below this path may differ.
- ``more(json.Servers)``: this list may have more elements after the recorded ones.
- ``rpc-prefix``: the error may say that another agent returned it.
- ``sometimes``: the step may also match the recording. Otherwise it fails if it does.
- ``omitted``: the step cannot be run.
"""

from __future__ import annotations

import functools
import json
import re
from dataclasses import dataclass, field
from pathlib import Path

RPC_PREFIX = "rpc error making call: "
_LINE = re.compile(r"(\S+) +((?:\d+ +)+)([a-zA-Z].*?) +# .+")
_WORD = re.compile(r'([^\s=]+)(?:=("(?:\\.|[^"])*"|\S+))?')
_LENGTHS = re.compile(r"expected (\d+) elements, got (\d+)")
_OUTCOMES = {"status", "exit", "rcode"}


@dataclass
class Exemption:
    words: set[str] = field(default_factory=set)
    values: dict[str, object] = field(default_factory=dict)

    def problems(self, compare, expect, answer):
        """Return the differences that ``compare`` finds and that are not exempt."""
        if not compare(expect, answer):
            is_optional = "sometimes" in self.words
            return [] if is_optional else ["unused exemption: the response matches"]
        if "rpc-prefix" in self.words:
            answer = answer | {
                part: answer[part].replace(RPC_PREFIX, "")
                for part in answer.keys() & {"text", "stderr"}
            }
        expect = expect | self.values
        if "json" in self.values:
            expect.pop("text", None)
        return [one for one in compare(expect, answer) if not self._allows(one)]

    def _allows(self, problem):
        if missing := re.match(r"the answer has no (\w+);", problem):
            return missing[1] in self.words
        path, _, detail = problem.partition(": ")
        if f"more({path})" in self.words and (lengths := _LENGTHS.fullmatch(detail)):
            return int(lengths[2]) > int(lengths[1])
        return any(
            re.match(re.escape(word).replace(r"\*", r"\d+") + r"($|[.\[])", path)
            for word in self.words
        )


def parse(text):
    """Return the exemptions by case name and step number."""
    found = {}
    for line in text.splitlines():
        if not line or line.startswith("#"):
            continue
        if not (parts := _LINE.fullmatch(line)):
            raise ValueError(f"expected CASE STEP... WORD...  # reason: {line}")
        for step in parts[2].split():
            exemption = found.setdefault((parts[1], int(step)), Exemption())
            for word, value in _WORD.findall(parts[3]):
                if value:
                    exemption.values[word] = json.loads(value)
                elif word in _OUTCOMES:
                    raise ValueError(f"write {word}=VALUE: {line}")
                else:
                    exemption.words.add(word)
    return found


@functools.cache
def load(*names):
    files = (Path(__file__).with_name(f"{name}.txt") for name in names)
    return parse("\n".join(file.read_text() for file in files))
