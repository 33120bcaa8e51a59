"""The recordings of ACL decisions, and the results that pyconsul must give for them."""

import json
import lzma
import os
import tomllib
import zlib
from collections import Counter
from pathlib import Path

DATA = Path(__file__).parents[2] / "data" / "permissions"
CONSUL = DATA / "consul.json.xz"
DIFFERENCES = {
    name: results
    for group in tomllib.loads((DATA / "differences.toml").read_text()).values()
    for name, results in group["cases"].items()
}
"""By case, the tokens that have another result than in Consul."""


def recordings():
    other = os.environ.get("PERMISSIONS_RECORDING")
    return [Path(other)] if other else [CONSUL, DATA / "own.json"]


def load(path):
    data = path.read_bytes()
    return json.loads(lzma.decompress(data) if path.suffix == ".xz" else data)


def name_of(case):
    return case.get("case") or f"{case.get('on', 'server')} {case['get']}"


def result_in(results, token):
    """Return a token's result in a map of results to tokens, or ``None``."""
    for wanted in (token, "*"):
        for result, tokens in results.items():
            if wanted in tokens.split():
                status, *words = result.split()
                return " ".join([status, *sorted(words)])
    return None


def expected(case, token):
    ours = DIFFERENCES.get(name_of(case), {})
    return result_in(ours, token) or result_in(case["consul"], token)


def is_right(case, token, result):
    """Return whether a result is as expected.

    Another recording can mark a difference that is not listed. The mark then limits it.
    """
    wanted, mark = expected(case, token), case.get("differs")
    if result == wanted or name_of(case) in DIFFERENCES:
        return result == wanted
    if mark is True:
        return {word for word in result.split() if word[0] == "<"} <= {*wanted.split()}
    return {
        "stricter": result == "denied",
        "error-order": "200" not in (result, wanted),
        "empty-service-name": result in ("denied", "200"),
    }.get(mark, False)


def sample(cases, tokens):
    """Yield each case with a few tokens for each of its results.

    A missing check shows with the broadest token that is denied, and a needless one
    with the narrowest token that is allowed. One more token varies with the case.
    """
    breadth = Counter(
        token
        for case in cases
        for token in tokens
        if expected(case, token).startswith("200")
    )
    for case in cases:
        groups = {}
        for token in sorted(tokens, key=breadth.__getitem__):
            results = expected(case, token), result_in(case["consul"], token)
            groups.setdefault(results, []).append(token)
        number, chosen = zlib.crc32(name_of(case).encode()), []
        for (result, _), group in groups.items():
            chosen += group[-5:] if result in ("denied", "403") else group[:1]
            chosen.append(group[number % len(group)])
        yield case, list(dict.fromkeys(chosen))
