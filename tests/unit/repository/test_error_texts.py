"""Code reads an error's fields, or asks the one predicate that knows Consul's text."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PREDICATES = {"server/pyconsul/types/errors.py", "client/pyconsul_client/advice.py"}
TEXTS = ("response code", "ACL not found", "invalid session", "rpc: can't find")


def searched_texts(source):
    """Return which of ``TEXTS`` the source looks for in another string."""
    if not any(text in source for text in TEXTS):
        return set()
    needles = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Compare):
            needles += [node.left, *node.comparators]
        elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith(
            ("startswith", "endswith", "find", "search", "match", "re.compile")
        ):
            needles += node.args
    return {text for text in TEXTS for one in needles if text in ast.unparse(one)}


def test_only_the_predicates_match_on_the_text_of_an_error():
    found = {
        path.relative_to(ROOT).as_posix(): texts
        for top in ("server", "client", "support", "tools")
        for path in (ROOT / top).rglob("*.py")
        if (texts := searched_texts(path.read_text("utf-8")))
    }
    assert set(found) == PREDICATES, found
    assert not any("response code" in texts for texts in found.values())


@pytest.mark.parametrize(
    "source",
    [
        'f"response code: {status}" in str(error)',
        'b"ACL not found" not in body',
        'text.startswith("invalid session")',
        're.search("rpc: can\'t find", text)',
    ],
)
def test_a_match_is_found(source):
    assert searched_texts(source)
