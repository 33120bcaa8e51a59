"""Measure how many mutants of some source files the tests detect.

Cosmic Ray generates the mutants. Its own runner edits the checkout and runs every
test for every mutant, so this script imports each mutant in a new pytest process, and
runs only the tests that reach the mutated line, the quickest file first. A mutant that
cannot change behaviour is listed, with the reason, in ``data/equivalent_mutants.toml``.
"""

from __future__ import annotations

import argparse
import ast
import json
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.operators.provider import OperatorProvider

HERE = Path(__file__).resolve().parent
EQUIVALENT = HERE / "data" / "equivalent_mutants.toml"
END_TO_END = ("tests/e2e/", "tests/interop/", "tests/deployment/")
# The other replacements, such as ``a + b`` by ``a ** b``, mostly raise a TypeError
# and would inflate the score.
PLAUSIBLE = re.compile(
    r"ReplaceBinaryOperator_(Add_Sub|Sub_Add|Mul_Div|Div_Mul|FloorDiv_Mul|Mod_Mul"
    r"|BitOr_BitAnd|BitAnd_BitOr)"
    r"|ReplaceComparisonOperator_(Eq_NotEq|NotEq_Eq|Is_IsNot|IsNot_Is"
    r"|Lt_LtE|LtE_Lt|Gt_GtE|GtE_Gt|Lt_GtE|LtE_Gt|Gt_LtE|GtE_Lt)"
    r"|ReplaceUnaryOperator_Delete_(Not|USub)"
    r"|AddNot|Replace(True|False|And|Or|Break|Continue)With\w+"
    r"|ExceptionReplacer|NumberReplacer|ZeroIterationForLoop"
)


@dataclass(frozen=True)
class Mutant:
    path: Path
    line: int
    statement: range
    """The lines of the statement, of which a trace reports only some."""
    operator: str
    occurrence: int

    def source(self) -> str:
        operator = OperatorProvider()[self.operator]()
        return mutate_code(self.path.read_text(), operator, self.occurrence)

    def change(self, source: str) -> tuple[str, str]:
        """Return the first line that differs in ``source``, before and after."""
        pairs = zip(self.path.read_text().split("\n"), source.split("\n"), strict=False)
        old, new = next((old, new) for old, new in pairs if old != new)
        return " ".join(old.split()), " ".join(new.split())


def mutants_of(path: Path) -> Iterator[Mutant]:
    """Yield the mutants of a file, apart from those of annotations and ``*``."""
    source = path.read_text()
    tree = list(ast.walk(ast.parse(source)))
    annotations = [
        ((part.lineno, part.col_offset), (part.end_lineno, part.end_col_offset))
        for node in tree
        for name in ("annotation", "returns")
        if (part := getattr(node, name, None))
    ]
    # The walk visits inner statements last, so each line gets its innermost one.
    statements = {
        line: range(node.lineno, node.end_lineno + 1)
        for node in tree
        if isinstance(node, ast.stmt)
        for line in range(node.lineno, node.end_lineno + 1)
    }
    nodes, operators = list(ast_nodes(get_ast(source))), OperatorProvider()
    for name in filter(PLAUSIBLE.fullmatch, operators):
        operator = operators[name]()
        found = ((n, at) for n in nodes for at, _ in operator.mutation_positions(n))
        for occurrence, (node, start) in enumerate(found):
            in_signature = node.parent.type in ("parameters", "typedargslist")
            if not in_signature and not any(a <= start < b for a, b in annotations):
                line = start[0]
                lines = statements.get(line, range(line, line + 1))
                yield Mutant(path, line, lines, name, occurrence)


def nearby_tests(paths: list[Path]) -> list[str]:
    """Return the unit test files that import a module or are named after it."""
    found = []
    for test in sorted(Path("tests/unit").rglob("test_*.py")):
        text = test.read_text()
        if any(
            f"{path.parent.name}.{path.stem} import" in text
            or re.search(rf"\.{path.parent.name} import .*\b{path.stem}\b", text)
            or test.stem == f"test_{path.parent.name}_{path.stem}"
            for path in paths
        ):
            found.append(str(test))
    return found


def end_to_end_tests(path: Path) -> list[str]:
    """Return the end-to-end files that are named after a module's package and imports.

    An envconsul module that imports ``rollout`` gets test_rollout_envconsul.py.
    """
    own = set(re.split(r"[/_]", str(path.with_suffix("")))) - {"tools"}
    imports = re.findall(r"^ *from (pyconsul\S*)", path.read_text(), re.MULTILINE)
    known = own | set(re.split(r"[._]", ".".join(imports)))
    return [
        str(test)
        for test in sorted(Path("tests/e2e").rglob("test_*.py"))
        if (words := set(test.stem.split("_")[1:])) <= known and words & own
    ]


def run_pytest(request: dict[str, Any], words: list[str], timeout_s: float) -> int:
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "request.json")
        file.write_text(json.dumps(request))
        if "source" in request:
            hook = HERE / "support" / "mutant_import.py"
            shutil.copy(hook, file.with_name("sitecustomize.py"))
        command = [sys.executable, "-m", "pytest", "-q", "-p", "mutant_plugin"]
        command += ["-p", "no:cacheprovider", "--tb=no"]
        # An event loop can swallow the exception of the default method.
        command += ["--timeout-method=thread"]
        return subprocess.run(
            [*command, f"--timeout={timeout_s:.0f}", *words],
            env=os.environ | {"PYCONSUL_MUTATION": str(file), "PYTHONPATH": directory},
            capture_output="source" in request,
            check=False,
        ).returncode


class Trace:
    """The tests that pass without a mutant, and the lines that each of them runs."""

    def __init__(self, paths: list[Path], tests: list[str]) -> None:
        with tempfile.NamedTemporaryFile("r") as output:
            request = {
                "paths": [str(p.resolve()) for p in paths],
                "output": output.name,
            }
            if run_pytest(request, tests, 600) not in (0, 1):
                sys.exit("The tests cannot be run without a mutant.")
            recorded = json.load(output)
        self.seconds: dict[str, float] = recorded["seconds"]
        self._lines: dict[str, dict[str, list[str]]] = recorded["lines"]

    def tests_of(self, mutant: Mutant) -> list[list[str]]:
        """Return the tests that reach a mutant, file by file, the quickest first."""
        lines = self._lines.get(str(mutant.path.resolve()), {})
        names = {name for at in mutant.statement for name in lines.get(str(at), ())}
        if "" in lines.get(str(mutant.statement[0]), ()):
            # The statement runs at import, so it can affect every user of the module.
            names = {name for users in lines.values() for name in users}
        # Subprocesses are not traced, so an end-to-end test may reach any line.
        names |= {name for name in self.seconds if name.startswith(END_TO_END)}
        files: dict[str, list[str]] = defaultdict(list)
        for name in sorted(names & self.seconds.keys(), key=self.seconds.__getitem__):
            files[name.partition("::")[0]].append(name)
        return sorted(files.values(), key=lambda ts: sum(map(self.seconds.get, ts)))


def is_detected(mutant: Mutant, source: str, trace: Trace) -> bool:
    """Return whether a test fails, or hangs, with the mutant."""
    files = trace.tests_of(mutant)
    tests = [name for names in files for name in names]
    if not tests:
        return False
    request = {"path": str(mutant.path.resolve()), "source": source, "tests": tests}
    paths = [names[0].partition("::")[0] for names in files]
    timeout_s = 20 + 5 * max(trace.seconds[name] for name in tests)
    status = run_pytest(request, ["-x", *paths], timeout_s)
    if status == 5:
        sys.exit(f"The IDs of the tests in {', '.join(paths)} differ between runs.")
    return status != 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("module", type=Path, nargs="+", help="a source file")
    parser.add_argument(
        "--tests",
        nargs="+",
        help="by default, the unit tests that name a module, or else end-to-end tests",
    )
    parser.add_argument("--sample", type=int, default=200, help="number of mutants")
    parser.add_argument("--seed", type=int, default=0, help="selects the sample")
    parser.add_argument(
        "--line", type=int, nargs="+", help="use only the mutants of these lines"
    )
    options = parser.parse_args()
    mutants = [
        mutant
        for path in options.module
        for mutant in mutants_of(path)
        if not options.line or mutant.line in options.line
    ]
    size = min(options.sample, len(mutants))
    sample = random.Random(options.seed).sample(mutants, size)
    tests = options.tests or sorted(
        {
            test
            for path in options.module
            for test in nearby_tests([path]) or end_to_end_tests(path)
        }
    )
    if not sample or not tests:
        parser.error("there is no mutant, or no test names the module (use --tests)")
    trace = Trace(options.module, tests)
    equivalent = {
        (entry["file"], entry["mutant"])
        for entry in tomllib.loads(EQUIVALENT.read_text()).get("equivalent", [])
    }
    counts: Counter[str] = Counter()
    for mutant in sorted(sample, key=lambda mutant: (mutant.path, mutant.line)):
        source = mutant.source()
        old, new = mutant.change(source)
        if (str(mutant.path), new) in equivalent:
            counts["equivalent"] += 1
        elif is_detected(mutant, source, trace):
            counts["detected"] += 1
        else:
            counts["survived"] += 1
            print(
                f"SURVIVED {mutant.path}:{mutant.line}\n - {old}\n + {new}", flush=True
            )
    print(
        f"{size} of {len(mutants)} mutants: {counts['detected']} detected,",
        f"{counts['equivalent']} equivalent, {counts['survived']} survived",
        f"({100 - 100 * counts['survived'] / size:.0f} % detected or equivalent)",
    )


if __name__ == "__main__":
    main()
