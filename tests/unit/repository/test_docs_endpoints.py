"""The generators reject descriptions that are missing or do not match the code."""

import pytest

from generators import config_entries
from generators.endpoints import (
    match_routes,
    parse_endpoint,
    undocumented_parameters,
)
from generators.text import DescriptionError, descriptions
from pyconsul.acl.permissions import KEY_READ
from pyconsul.entry_kinds.base import Entry
from pyconsul.http.routing import Routes

COMPLETE = "GET /v1/things/{name}\nReturns a thing.\nExample: /v1/things/web?raw"


@pytest.mark.parametrize(
    ("blocks", "problems"),
    [
        ([COMPLETE], []),
        ([], ["GET /v1/things/ has no description"]),
        (
            ["GET /v1/things/{name}\nExample: /v1/things/web"],
            ["GET /v1/things/{name} has no description"],
        ),
        (
            [COMPLETE.replace("things/web", "kv/web")],
            ["GET /v1/things/{name} has no example that requests this path"],
        ),
        (
            [COMPLETE, COMPLETE.replace("GET", "PUT")],
            ["PUT /v1/things/{name} is described, but has no route"],
        ),
    ],
)
def test_descriptions_must_match_the_routes(blocks, problems, tmp_path):
    routes = Routes()
    routes.add("things/", GET=print, acl=KEY_READ)
    found = [parse_endpoint(block, tmp_path) for block in blocks]
    assert list(match_routes(found, routes)) == problems


@pytest.mark.parametrize(
    "code", ['request.query.get("size")', 'query.all("size")', '"size" in query']
)
def test_a_parameter_that_a_handler_reads_must_be_described(code, tmp_path):
    source = tmp_path / "things.py"
    source.write_text(code)
    assert undocumented_parameters(source, [parse_endpoint(COMPLETE, source)]) == [
        "things.py reads ?size, but none of its endpoints describes it"
    ]
    described = parse_endpoint(f"{COMPLETE}\n?size: The size.", source)
    assert undocumented_parameters(source, [described]) == []


def test_descriptions_are_not_compiled_into_the_agent(tmp_path):
    source = tmp_path / "things.py"
    source.write_text('def add_routes(routes):\n    routes.add("a")\n    "GET /v1/a"\n')
    assert [text for _, text in descriptions(source)] == ["GET /v1/a"]
    function = compile(source.read_text(), source, "exec").co_consts[0]
    assert "GET /v1/a" not in function.co_consts


class Painted(Entry, frozen=True, kw_only=True):
    colour: str = ""


def test_a_config_entry_field_must_be_described(monkeypatch):
    monkeypatch.setitem(config_entries.KINDS, "mesh", Painted)
    with pytest.raises(DescriptionError, match=r"Painted\.colour has no description"):
        config_entries.reference()
