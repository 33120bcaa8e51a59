"""The host's state machine stays explicit, and the design page describes it."""

import ast
import re
from pathlib import Path

from pyconsul_toolkit import rollout
from pyconsul_toolkit.rollout.host.turn import TRANSITIONS, Purpose, Turn

PACKAGE = Path(rollout.__file__).parent
DESIGN = Path(__file__).parents[3] / "docs/design/rollouts.md"
FORKS = ast.If, ast.IfExp, ast.For, ast.While, ast.ExceptHandler, ast.match_case


def nodes(pattern):
    for path in PACKAGE.glob(pattern):
        for node in ast.walk(ast.parse(path.read_text())):
            yield path.name, node


def branches(node):
    if isinstance(node, ast.BoolOp):
        return len(node.values) - 1
    if isinstance(node, ast.comprehension):
        return 1 + len(node.ifs)
    return isinstance(node, FORKS)


def test_no_function_of_the_host_has_over_15_branches():
    functions = [n for _, n in nodes("host/*.py") if isinstance(n, ast.FunctionDef)]
    assert functions
    assert [f.name for f in functions if sum(map(branches, ast.walk(f))) > 15] == []


def test_a_turn_has_at_most_four_flags():
    assert [*Turn.__annotations__.values()].count("bool") in range(1, 5)


def test_no_other_module_assigns_the_fields_of_a_turn():
    assigned = {
        (name, ast.unparse(node))
        for name, node in nodes("**/*.py")
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if node.attr in Turn.__struct_fields__ and ast.unparse(node.value) != "self"
    }
    # These are fields of the host and of a candidate.
    others = {("driver.py", "self.host.session"), ("stamps.py", "mixed.is_early")}
    assert assigned == others


def test_the_design_page_has_each_purpose_and_transition():
    text, documented = DESIGN.read_text(), set()
    row = r"^\| (`[a-z`, ]+`) \| `(\w+)`[^|]* \| `(\w+)` \|"
    for phases, event, following in re.findall(row, text, re.MULTILINE):
        documented |= {(each, event, following) for each in re.findall(r"\w+", phases)}
    assert documented == {
        (phase.name.lower(), event, following.name.lower())
        for (phase, event), following in TRANSITIONS.items()
    }
    assert [each for each in Purpose if f"`{each.name.lower()}`" not in text] == []
