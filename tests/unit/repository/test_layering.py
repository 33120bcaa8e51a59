"""Packages import only from lower layers, and cores do no I/O."""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]

# Packages of one layer do not import each other either.
LAYERS = {
    "types": 1,
    "lib": 2,  # raises the errors of types
    "entry_kinds": 3,
    "filter": 4,
    "acl": 4,
    "config": 4,
    "mesh": 4,
    "raft": 4,
    "gossip": 4,
    "yamux": 4,
    "serf": 5,  # on top of gossip
    "peering": 5,  # reads certificates with mesh
    "state": 6,
    "calls": 6,
    "advice": 7,
    "doctor": 7,
    "timeline": 7,
    "endpoints": 8,
    "net": 9,
    "http": 9,
    "dns": 9,
    "ui": 10,  # on top of http
    "agent": 11,
    "proxy": 12,  # logs as the agent does
    "backup": 12,
    "external": 12,
    "cli": 13,
    "testing": 13,
}
IMPURE = {"asyncio", "anyio", "socket", "ssl", "time", "logging"}
SHARED = {"pyconsul_support", "pyconsul_client", "pyconsul_toolkit"}
# What each import root may take from the others. Of the server's packages, only
# the CLI imports freely from ``tools/``, so a change to a tool cannot break the agent.
MAY_IMPORT = {
    "pyconsul_support": set[str](),
    "pyconsul_client": {"pyconsul_support"},
    "pyconsul_toolkit": {"pyconsul_support", "pyconsul_client"},
    "pyconsul_envconsul": SHARED,
    "pyconsul_replicate": SHARED,
    "pyconsul_template": SHARED,
    "pyconsul_watch": SHARED,
    "pyconsul": {"pyconsul_support", "pyconsul_client"},
}
CLI_MAY_IMPORT = {*SHARED, "pyconsul_replicate", "pyconsul_watch"}
# The whole server may import these packages, which use nothing else of the toolkit.
SHARED_WITH_SERVER = ("pyconsul_toolkit.rollout.shared.", "pyconsul_toolkit.watches.")
# The subpackages of a package, and which of the others each may import. Each states
# its purpose in its ``__init__.py``. A module that subpackages import has its own row,
# and "." stands for all other modules of the parent.
ALL = "*"
INNER = {
    "pyconsul_template": {
        "errors": "",
        "settings": "errors",
        "data": "errors settings",
        "hosts": "",
        "functions": "errors hosts data",
        "side_effects": "",
        "ctmpl": "errors settings data functions side_effects",
        "jinja": "errors settings data functions ctmpl",
        "languages": "errors settings data jinja ctmpl",
        "actions": "errors hosts settings",
        "output": "errors settings data actions",
        "last_good": "data",
        "engine": "errors settings data jinja languages actions output last_good",
        "status": "errors settings data actions engine",
        ".": ALL,  # the command, and what holds a run together
    },
    "pyconsul_support": {
        ".": "",
        "formats": ".",
        "filter": "formats",
        "platform": ".",
        "outbound": ". platform",
        "system": ". formats outbound platform",
        "http2": ".",
        "runtime": ". formats platform system",
        "settings": ". formats platform system",
    },
    "pyconsul_toolkit": {
        "signalling": "",
        ".": "signalling",
        "rollout": ". vault watches",
        "watches": "",
        "vault": ".",
        "consul_token": ". vault",
        "logins": ". vault consul_token",
    },
    "pyconsul_toolkit.rollout": {"shared": "", "host": ". shared", ".": ALL},
    "pyconsul_client": {
        "errors": "",
        "backoff": "",
        "http": "errors .",
        "api": "errors http .",
        "blocking": "errors backoff http .",
        "mesh": "errors .",
        "sync": "errors api blocking .",
        ".": ALL,  # the documented modules
    },
    "pyconsul.state": {
        "commands": "",
        "chunks": "",
        "memdb": "",
        "rules": "memdb",
        "tables": "commands chunks memdb rules",
        ".": ALL,  # the store and its snapshots
    },
    "pyconsul.endpoints": {
        "authmethod": "",
        "lock_delay": "",
        "pending_writes": "",
        "server_features": "",
        "context": "authmethod lock_delay pending_writes server_features",
        "catalog_writes": "context",
        "mesh_enabled": "context",
        "kv": "context",
        "overrides": "context",
        "leader": "context catalog_writes",
        "federation": "context leader mesh_enabled",
        "acl": "authmethod context federation",
        "connect": "context leader federation mesh_enabled",
        "advice": "context leader acl",
        "history": "context leader",
        "peering": "context mesh_enabled",
        ".": ALL,  # catalog, KV, sessions, and the server
    },
    "pyconsul.ui": {
        ".": "pages",  # finds them by their folder
        "editors": ".",
        "models": ".",
        "kv": ". models",
        "pages": ". editors models kv",
    },
    "pyconsul.cli": {".": "", "commands": "."},
    "pyconsul.net": {
        "disk": "consul_store",
        "consul_store": "",
        "raft": "disk tls",
        "tls": "",
        "gateway_dialer": "tls",
        "gossip": "tls gateway_dialer",
        "rpc": "tls gateway_dialer",
        "peering": "rpc tls",
        ".": "raft rpc",  # who saves and restores, over both
    },
    "pyconsul.net.rpc": {"codec": "", "streaming": "", ".": "codec streaming"},
    "pyconsul.http": {
        ".": "",  # requests, answers and the app, without sockets
        "bodies": ".",
        "reads": ". bodies",
        "audit": ".",
        "wire": ". audit",
        "routes": ". bodies reads",
    },
    "pyconsul.http.routes": {"agent": "", "ui": "", ".": "agent ui"},
    "pyconsul.agent": {
        "tls_files": "",
        "logs": "",
        "watches": "local",
        "join_providers": "",
        "local": "",
        "mesh": "",
        "listener_options": "",
        "xds": "mesh listener_options dataplane",
        "checks": "local tls_files",
        "metrics": "logs",
        "advice": "metrics",
        "cluster": "tls_files local mesh join_providers metrics",
        "dataplane": "mesh cluster",
        "takeover": "cluster",
        "api": "logs local mesh checks cluster metrics",
        "restart": ALL,
        ".": ALL,  # start, reload and stop
    },
}
# Modules that others, which they import, name in annotations alone.
NAMED_BELOW = {
    "pyconsul.calls.views.reads",  # by the agent cache
    "pyconsul.calls.views.registry",  # by its views
    "pyconsul.endpoints.server",  # by the endpoints in its own package
    "pyconsul.http.app",  # by its requests
    "pyconsul.http.wire.exchange",  # by the coalesced reads that it waits for
    "pyconsul.net.raft.pump",  # by its snapshot component
    "pyconsul.net.raft.transport",  # by its connections
    "pyconsul.net.rpc.streaming.subscription",  # by the gRPC client
    "pyconsul.serf.core",  # by its components
    "pyconsul.state.tables.sessions",  # by the catalog, which invalidates sessions
    "pyconsul.net.rpc.server",  # by the links it accepts
    "pyconsul_client.client",  # by its part for the mesh
    "pyconsul_client.commandline",  # by what reads options from its flags
    "pyconsul_client.goflags",  # likewise
    "pyconsul_watch.lock",  # by what runs its command
}
SOURCES = {
    "pyconsul": ROOT / "server",
    "pyconsul_client": ROOT / "client",
    "pyconsul_support": ROOT / "support",
    "pyconsul_toolkit": ROOT / "tools" / "toolkit",
    "pyconsul_envconsul": ROOT / "tools" / "envconsul",
    "pyconsul_replicate": ROOT / "tools" / "replicate",
    "pyconsul_template": ROOT / "tools" / "template",
    "pyconsul_watch": ROOT / "tools" / "watch",
}


@cache
def imports(source: str, module: str) -> list[tuple[str, bool]]:
    """Return the full names a module imports, also inside functions.

    With each, whether only annotations need it.
    """
    return list(_imports(source, module))


def _imports(source: str, module: str) -> Iterator[tuple[str, bool]]:
    package = module.split(".")[:-1]
    statements = list(_statements(ast.parse(source)))
    guarded = {
        inner
        for node in statements
        if isinstance(node, ast.If)
        if isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING"
        for child in node.body
        for inner in _statements(child)
    }
    for node in statements:
        if isinstance(node, ast.Import):
            yield from ((alias.name, node in guarded) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) - node.level + 1] if node.level else []
            prefix = ".".join([*base, *([node.module] if node.module else [])])
            for alias in node.names:
                yield f"{prefix}.{alias.name}", node in guarded


def _statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield a node and the statements in it, without walking their expressions."""
    yield node
    for block in ("body", "orelse", "finalbody", "handlers", "cases"):
        for child in getattr(node, block, ()):
            yield from _statements(child)


def package_of(name: str) -> str | None:
    """Return the package of a dotted name below ``pyconsul``, None for its root."""
    parts = name.split(".")
    return parts[1] if parts[0] == "pyconsul" and parts[1:] else None


def subpackage_of(name: str, parent: str) -> str:
    """Return the row of ``INNER[parent]`` that a dotted name below it is in."""
    first = name.removeprefix(f"{parent}.").split(".")[0]
    return first if first in INNER[parent] else "."


def problems(source: str, module: str) -> list[str]:
    """Say what is wrong with the imports of one module."""
    root = module.split(".")[0]
    package = package_of(module)
    found: list[str] = []
    names = [name for name, _ in imports(source, module)]
    allowed = CLI_MAY_IMPORT if package == "cli" else MAY_IMPORT[root]
    for name in names:
        other = name.split(".")[0]
        is_shared = f"{name}.".startswith(SHARED_WITH_SERVER)
        is_foreign = other != root and other in MAY_IMPORT and other not in allowed
        if is_foreign and not (root == "pyconsul" and is_shared):
            found.append(f"{module} imports {name}: not for {root}")
        if module.startswith(SHARED_WITH_SERVER) and other == root and not is_shared:
            found.append(f"{module} imports {name}: the server would import it too")
        for parent, packages in INNER.items():
            if not (name.startswith(f"{parent}.") and module.startswith(f"{parent}.")):
                continue
            here, there = subpackage_of(module, parent), subpackage_of(name, parent)
            if here != there and not {there, ALL} & {*packages[here].split()}:
                found.append(f"{module} imports {name}: not for {here} of {parent}")
        target = package_of(name)
        if target not in LAYERS or package not in LAYERS or target == package:
            continue
        if LAYERS[target] >= LAYERS[package]:
            found.append(f"{module} imports {name}: not a lower layer")
    if module.endswith(".core"):
        found += [
            f"{module} imports {name}: a core does no input or output"
            for name in names
            if name.split(".")[0] in IMPURE
        ]
    return found


@cache
def modules() -> Mapping[str, str]:
    """Return the text of every module of the project."""
    return {
        ".".join(path.relative_to(top).with_suffix("").parts): path.read_text("utf-8")
        for name, top in SOURCES.items()
        for path in sorted((top / name).rglob("*.py"))
    }


def circle(texts: Mapping[str, str]) -> list[str]:
    """Return modules that import each other in a circle, empty for none."""
    graph: dict[str, set[str]] = {module: set() for module in texts}
    for module, text in texts.items():
        for name, is_type in imports(text, module):
            found = name if name in texts else name.rpartition(".")[0]
            if found in texts and not (is_type and found in NAMED_BELOW):
                graph[module].add(found)
        graph[module].discard(module)
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return error.args[1]
    return []


def test_every_import_goes_down() -> None:
    found = [
        problem
        for module, text in modules().items()
        for problem in problems(text, module)
    ]
    assert not found, "\n".join(found)


def test_no_modules_import_each_other_in_a_circle() -> None:
    assert circle(modules()) == []
    assert circle({"a.b": "import a.c", "a.c": "def f():\n    from a.b import x"})
    named = "from pyconsul.net.rpc.server import RpcServer"
    texts = {"pyconsul.net.rpc.connections": f"if TYPE_CHECKING:\n    {named}"}
    texts["pyconsul.net.rpc.server"] = "from pyconsul.net.rpc import connections"
    assert circle(texts) == []
    texts["pyconsul.net.rpc.connections"] = named
    assert circle(texts)


def test_every_room_has_a_floor() -> None:
    packages = {path.parent.name for path in (ROOT / "server/pyconsul").glob("*/*.py")}
    assert packages <= set(LAYERS)


def test_every_inner_room_is_listed_and_says_what_it_is_for() -> None:
    for parent, packages in INNER.items():
        top = SOURCES[parent.split(".")[0]] / parent.replace(".", "/")
        folders = {path.parent.name for path in top.glob("*/__init__.py")}
        files = {path.stem for path in top.glob("*.py")}
        assert folders <= set(packages) <= folders | files | {"."}
        for name in folders:
            assert ast.get_docstring(ast.parse(modules()[f"{parent}.{name}.__init__"]))


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("pyconsul.state.store", "from pyconsul.http.wire.server import Server"),
        ("pyconsul.http.wire.server", "import pyconsul.dns.codec"),
        ("pyconsul.state.store", "def late():\n    from ..agent import main"),
        ("pyconsul.raft.core", "import time"),
        ("pyconsul.raft.core", "from asyncio import Future"),
        ("pyconsul_client.cache", "from pyconsul.types import records"),
        ("pyconsul_template.engine.runner", "import pyconsul.config"),
        ("pyconsul_client.cache", "import pyconsul_watch.cli"),
        ("pyconsul.agent.main", "from pyconsul_toolkit import common"),
        ("pyconsul.ui.pages.rollouts", "import pyconsul_replicate.sync"),
        ("pyconsul.ui.pages.rollouts", "from pyconsul_toolkit.rollout import core"),
        ("pyconsul_client.view", "from pyconsul_toolkit.watches import spec"),
        ("pyconsul_toolkit.rollout.shared.keys", "from ... import common"),
        ("pyconsul_toolkit.watches.runner", "from .. import supervisor"),
        ("pyconsul_template.settings.build", "import pyconsul_template.cli"),
        ("pyconsul.net.rpc.codec.reply_formats", "from pyconsul.net.rpc import pool"),
        ("pyconsul.http.wire.server", "from pyconsul.http.reads import read"),
    ],
)
def test_a_wrong_import_is_found(module: str, source: str) -> None:
    assert problems(source, module)


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("pyconsul.http.wire.server", "from pyconsul.endpoints import server"),
        ("pyconsul.net.disk.store", "import time"),
        ("pyconsul.state.store", "from . import watch"),
        ("pyconsul.cli.main", "from pyconsul_watch import cli"),
        ("pyconsul.agent.main", "from pyconsul_toolkit.watches import plans"),
        ("pyconsul.doctor.rollouts", "from pyconsul_toolkit.rollout import shared"),
        ("pyconsul.agent.main", "import pyconsul"),
        ("pyconsul.agent.main", "import pyconsul.agent.api.info"),
    ],
)
def test_a_right_import_is_accepted(module: str, source: str) -> None:
    assert problems(source, module) == []


def test_no_package_has_more_than_30_modules() -> None:
    sizes = Counter(
        path.parent
        for top in ("server", "client", "support", "tools")
        for path in (ROOT / top).rglob("*.py")
    )
    large = [package for package, size in sizes.items() if size > 30]
    assert not large, "create a subpackage instead of merging modules"
