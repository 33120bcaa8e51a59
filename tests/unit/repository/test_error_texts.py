"""Code reads an error's fields, or asks the one predicate that knows Consul's text."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PREDICATES = {
    "server/pyconsul/types/errors.py",
    "client/pyconsul_client/advice.py",
    "client/pyconsul_client/errors.py",
}
OTHER_MATCHES = {
    "server/pyconsul/acl/denials.py",  # parses the denials that it formats
    "server/pyconsul/agent/start_warnings.py",  # the kernel's text
    "server/pyconsul/http/server_errors.py",  # a table for the bodies of responses
    "tools/template/pyconsul_template/actions/haproxy/loaded_files.py",  # HAProxy's
}
TEXTS = (
    *("response code", "ACL not found", "invalid session", "rpc: can't find"),
    *("ermission denied", "No cluster leader", "No path to datacenter"),
    *("ACL_NOT_FOUND", "UNKNOWN_RPC_PREFIX", "UNKNOWN_METHOD_PREFIX", "NO_SERVICE"),
    *("PERMISSION_DENIED", "NO_LEADER", "NoLeaderError()", "NoPathToDatacenterError()"),
)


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
    # A gRPC status has the same name as one of the constants.
    code = [ast.unparse(one).replace("Status.PERMISSION_DENIED", "") for one in needles]
    return {text for text in TEXTS for one in code if text in one}


def test_only_the_predicates_match_on_the_text_of_an_error():
    found = {
        path.relative_to(ROOT).as_posix(): texts
        for top in ("server", "client", "support", "tools")
        for path in (ROOT / top).rglob("*.py")
        if (texts := searched_texts(path.read_text("utf-8")))
    }
    assert set(found) == PREDICATES | OTHER_MATCHES, found
    assert not any("response code" in texts for texts in found.values())


@pytest.mark.parametrize(
    "source",
    [
        'f"response code: {status}" in str(error)',
        'b"ACL not found" not in body',
        'text.startswith("invalid session")',
        '"ermission denied" in error.text',
        "str(NoLeaderError()) in str(error)",
        "str(error).startswith((UNKNOWN_METHOD_PREFIX, NO_SERVICE))",
        're.search("rpc: can\'t find", text)',
    ],
)
def test_a_match_is_found(source):
    assert searched_texts(source)
