"""Read the descriptions of the HTTP endpoints and check them against the routes.

``HELP`` shows the format. ``docs/design/manual.md`` gives the reasons for it.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from types import ModuleType
from unittest.mock import MagicMock

from generators.text import (
    ROOT,
    DescriptionError,
    descriptions,
    logical_lines,
    syntax_tree,
)
from pyconsul.http.bodies.decoding import Shape
from pyconsul.http.routing import Routes

HELP = '''
Describe each endpoint in a string that follows its routes.add(...) call. Separate the
endpoints of one route with an empty line, and indent continuation lines:

    """
    PUT /v1/things/{name}
    What the endpoint does and returns. Links are relative to docs/.
    ?force: The meaning of a query parameter that the handler reads.
    Shared: blocking, consistency, cached, dc (those that the endpoint supports)
    Filter: NODE (the schema of ?filter, from pyconsul.filter)
    Body: _THING (the Shape of the body, as it is named in this module)
    Example: /v1/things/web?force {"Size": 3}
    Output: thing.bin (the file in which the example saves a binary response)
    Status: 404 (the example's status, if it is not 200)
    """

The first two lines and Example are required. Then run `make docs`.
tests/e2e/security/test_api_reference.py runs the example.
'''
HTTP = ROOT / "server/pyconsul/http"
EVERYWHERE = frozenset(("token", "pretty", "ns", "partition", "peer", "sameness-group"))
"""The parameters that the overview page describes for all endpoints."""

_NOT_API = ("acl_disabled.py", "ui/files.py")
"""These modules replace the ACL routes with an error, and serve a custom UI."""
_HEAD = re.compile(r"(GET|HEAD|PUT|POST|PATCH|DELETE) (/\S*)")
_ITEM = re.compile(r"(\?[\w-]+|Shared|Filter|Body|Example|Output|Status): (.+)")
_SHARED_HEAD = "Shared parameters: "


@dataclass(kw_only=True)
class Endpoint:
    """One HTTP method of one path, as the reference describes it."""

    method: str
    path: str
    source: Path
    description: str = ""
    parameters: dict[str, str] = field(default_factory=dict[str, str])
    shared: tuple[str, ...] = ()
    filter: str = ""
    body: Shape | None = None
    example: str = ""
    output: str = ""
    status: int = 200
    permission: str = ""

    def __str__(self) -> str:
        return f"{self.method} {self.path}"

    def parameter_names(self) -> set[str]:
        """Return the names of all query parameters that are documented for it."""
        shared = {name for group in self.shared for name in shared_parameters()[group]}
        return {*self.parameters, *shared, *(["filter"] if self.filter else [])}

    def command(self) -> str:
        """Return the example as a shell command."""
        target, _, body = self.example.partition(" ")
        method = "" if self.method == "GET" else f" -X {self.method}"
        lines = [
            f'curl{method} -H "X-Consul-Token: $CONSUL_HTTP_TOKEN"',
            f'"$CONSUL_HTTP_ADDR{target}"',
        ]
        if body:
            quoted = re.sub(r"\$[A-Z_]+", "'\"\\g<0>\"'", body)
            option = "--data-binary" if body.startswith("@") else "-d"
            lines.append(f"{option} '{quoted}'")
        if self.output:
            lines.append(f"-o {self.output}")
        return " \\\n  ".join(lines)


@cache
def endpoints() -> list[Endpoint]:
    """Return all endpoints. Raise ``DescriptionError`` if one is not documented."""
    found = [
        parse_endpoint(block, path)
        for path in _route_files()
        for _, text in descriptions(path)
        if _HEAD.match(text)
        for block in text.split("\n\n")
    ]
    problems = [*match_routes(found, route_table())]
    for path in _route_files():
        problems += undocumented_parameters(path, found)
    if problems:
        raise DescriptionError("\n".join([*problems, HELP]))
    return found


@cache
def shared_parameters() -> dict[str, dict[str, str]]:
    """Return the descriptions of the parameters that endpoints share, by group."""
    groups: dict[str, dict[str, str]] = {}
    for path in (HTTP / "reads.py", *_route_files()):
        for _, text in descriptions(path):
            for block in text.split("\n\n") if text.startswith(_SHARED_HEAD) else ():
                head, *lines = logical_lines(block)
                items = (line.removeprefix("?").split(": ", 1) for line in lines)
                groups[head.removeprefix(_SHARED_HEAD)] = dict(items)
    return groups


def route_table() -> Routes:
    """Return the API routes of an agent that has every feature enabled."""
    routes = Routes()
    for path in _route_files():
        if add_routes := getattr(_module(path), "add_routes", None):
            # No handler is called, so the other arguments do not need real values.
            _, *others = inspect.signature(add_routes).parameters
            add_routes(routes, **{name: MagicMock() for name in others})
    return routes


def parse_endpoint(block: str, source: Path) -> Endpoint:
    """Parse the description of one endpoint in the file ``source``."""
    first, *lines = logical_lines(block)
    head = _HEAD.fullmatch(first)
    if head is None:
        raise DescriptionError(f"{source}: {first!r} is not a method and path\n{HELP}")
    endpoint = Endpoint(method=head[1], path=head[2], source=source)
    for line in lines:
        match item.groups() if (item := _ITEM.fullmatch(line)) else None:
            case "Shared", groups:
                endpoint.shared = tuple(groups.split(", "))
            case "Filter", schema:
                endpoint.filter = schema
            case "Body", name:
                endpoint.body = getattr(_module(source), name)
            case "Example", example:
                endpoint.example = example
            case "Output", file:
                endpoint.output = file
            case "Status", status:
                endpoint.status = int(status)
            case name, text:
                endpoint.parameters[name.removeprefix("?")] = text
            case _:
                endpoint.description = f"{endpoint.description} {line}".strip()
    if unknown := set(endpoint.shared) - shared_parameters().keys():
        raise DescriptionError(
            f"{endpoint}: {sorted(unknown)} is not one of {[*shared_parameters()]}"
        )
    return endpoint


def match_routes(found: list[Endpoint], routes: Routes) -> Iterator[str]:
    """Set each endpoint's permission from its route, and yield the mismatches."""
    missing = {
        (route, method): pattern
        for pattern, route in routes.items()
        for method in route.handlers
    }
    for endpoint in found:
        route, _ = routes.find(endpoint.path) or (None, "")
        if route is None or endpoint.method not in route.handlers:
            yield f"{endpoint} is described, but has no route"
            continue
        missing.pop((route, endpoint.method), None)
        endpoint.permission = str(route.permissions[endpoint.method])
        if not endpoint.description:
            yield f"{endpoint} has no description"
        path = re.sub(r"\\{\w+\\}", "[^? ]+", re.escape(endpoint.path))
        if not re.match(f"{path}([? ]|$)", endpoint.example):
            yield f"{endpoint} has no example that requests this path"
    for (_, method), pattern in missing.items():
        yield f"{method} {pattern} has no description"


def undocumented_parameters(source: Path, found: list[Endpoint]) -> list[str]:
    """Report the parameters that a file reads and none of its endpoints describes.

    This also covers the branches that no example reaches. The test that runs the
    examples checks the parameters of each single endpoint.
    """
    own = [endpoint for endpoint in found if endpoint.source == source] or found
    known = EVERYWHERE.union(*(endpoint.parameter_names() for endpoint in own))
    return [
        f"{source.name} reads ?{name}, but none of its endpoints describes it"
        for name in sorted(set(_parameters_read(source)) - known)
    ]


def _parameters_read(source: Path) -> Iterator[str]:
    for node in ast.walk(syntax_tree(source)):
        match node:
            case ast.Call(
                ast.Attribute(owner, "get" | "all"), [ast.Constant(str(name))]
            ) | ast.Compare(
                ast.Constant(str(name)), [ast.In() | ast.NotIn()], [owner]
            ) if ast.unparse(owner) in ("query", "request.query"):
                yield name
            case _:
                pass


def _route_files() -> list[Path]:
    paths = sorted((HTTP / "routes").rglob("[!_]*.py"))
    return [path for path in paths if not path.as_posix().endswith(_NOT_API)]


def _module(path: Path) -> ModuleType:
    parts = path.relative_to(ROOT / "server").with_suffix("").parts
    return importlib.import_module(".".join(parts))
