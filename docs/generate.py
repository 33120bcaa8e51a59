"""Generate the reference pages that are derived from the source code: ``make docs``."""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import sys
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

from generators import (
    agent_tokens,
    cli,
    config_entries,
    http_api,
    ports,
    python_client,
    sync_client,
)
from generators.text import DescriptionError
from pyconsul.agent.dataplane.methods import METHODS as GRPC_METHODS
from pyconsul.agent.metrics.catalog import SECTIONS
from pyconsul.calls.method_spec import (
    Custom,
    Empty,
    Field,
    Flag,
    ReplyShape,
    Rows,
    WithMeta,
)
from pyconsul.calls.methods import METHODS
from pyconsul.config import key_table
from pyconsul_support.limits import Limit

ROOT = Path(__file__).parents[1]
LIMITS = """\
# Limits

This page is generated from the source code by `make docs`. If a limit is configurable,
its description includes the configuration key, and the value shown is the default.
The agent's [metrics](../how-to/operate/monitoring.md#metrics) report the current usage
of its limits and how often each one was reached.
"""
AGENT_INTRO = """
## Agent limits

The `limits.reached` metric increases each time a limit is reached. Its `limit` label
contains the name of the limit.
"""
TOOLS_INTRO = """
## Tool and client library limits

When one of these limits is exceeded, the program returns an error or logs a message.
"""
METRICS = """\
# Metrics

This page is generated from `agent/metrics/catalog.py` by `make docs`.
[Monitoring and alerts](../how-to/operate/monitoring.md) explains how to collect them.

The tables omit the `consul.` prefix. Labels are shown in braces, and timers are in
milliseconds. In Prometheus, `.` and `-` become `_`, and timers and samples are
summaries. On Linux, the Prometheus output also has the standard `process_*` metrics.

The `members.*` and `state.*` gauges also have a series without labels, which has the
total. To count each record once in a sum, select `{datacenter!=""}`.
"""
RPC_METHODS = """\
# RPC methods

This page is generated from `calls/methods.py` by `make docs`.
[Request handling](calls.md) explains how calls are routed and retried.

## Methods

| Method | Kind | Arguments | `Reply.value` | ACL permission | Flags |
|---|---|---|---|---|---|
"""
GRPC_HEAD = """
## Public gRPC methods

`agent/dataplane/methods.py` declares the methods that servers offer on their gRPC \
ports. Each name starts with `hashicorp.consul.`.

| Method | ACL permission |
|---|---|
"""
FLAGS_HEAD = """
## Flags

| Flag | Meaning |
|---|---|
"""
HEAD = """
| Name | Maximum | Applies to | Behaviour at the limit | Reason |
|---|---|---|---|---|
"""


def declared(*folders: str) -> Iterator[tuple[str, str, str]]:
    """Yield the file, constant name and docstring of each ``Limit``."""
    for folder in folders:
        for path in sorted((ROOT / folder).rglob("*.py")):
            source = path.read_text("utf-8")
            body = ast.parse(source).body if "Limit(" in source else []
            for node, after in pairwise(body):
                match node, after:
                    case (
                        ast.Assign(
                            targets=[ast.Name(constant)],
                            value=ast.Call(func=ast.Name("Limit")),
                        ),
                        ast.Expr(ast.Constant(str(text))),
                    ):
                        yield str(path), constant, inspect.cleandoc(text)
                    case _:
                        pass


def limit_cells(docstring: str) -> tuple[str, str, str]:
    """Split a limit's docstring into what it limits, its effect and its reason."""
    summary, _, reason = docstring.partition("\n\n")
    what, _, effect = " ".join(summary.split()).removesuffix(".").partition("; ")
    return what, effect, " ".join(reason.split())


def limits() -> str:
    """Return the Markdown for the limits reference."""
    return (
        LIMITS
        + AGENT_INTRO
        + _rows("server")
        + TOOLS_INTRO
        + _rows("tools", "client", "support")
    )


def _rows(*folders: str) -> str:
    rows: list[str] = []
    for path, constant, text in declared(*folders):
        parts = Path(path).relative_to(ROOT).with_suffix("").parts
        module = parts[2:] if parts[0] == "tools" else parts[1:]
        limit = getattr(importlib.import_module(".".join(module)), constant)
        (name,) = (name for name, one in Limit.known.items() if one is limit)
        cells = [f"`{name}`", _format_value(name, limit), *limit_cells(text)]
        rows.append(f"| {' | '.join(cells)} |")
    return HEAD + "\n".join(sorted(rows)) + "\n"


def _format_value(name: str, value: int) -> str:
    if value < 0:
        return "not set"
    if not name.endswith("_bytes"):
        return f"{value:,}"
    for unit, size in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if value >= size:
            return f"{value / size:.4g} {unit}"
    return f"{value} bytes"


def metrics() -> str:
    """Return the Markdown for the metrics reference."""
    page = METRICS
    for title, declarations in SECTIONS.items():
        page += f"\n## {title}\n\n| Name | Type | Description |\n|---|---|---|\n"
        for name, (kind, text, labels) in declarations.items():
            braces = f" `{{{', '.join(labels)}}}`" if labels else ""
            page += f"| `{name}`{braces} | {kind} | {text} |\n"
    return page


def rpc_methods() -> str:
    """Return the Markdown for the list of RPC methods."""
    rows = [
        (
            f"`{method.name}`",
            method.kind.value,
            f"`{method.args.__name__}`",
            f"`{_value_type(method.reply)}`".replace("|", r"\|"),
            str(method.permission),
            ", ".join(f"`{flag.name}`" for flag in method.flags),
        )
        for method in METHODS.values()
    ]
    table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
    public = "".join(
        f"| `{name}` | {method.permission} |\n" for name, method in GRPC_METHODS.items()
    )
    flags = "".join(_flag_rows())
    return RPC_METHODS + table + FLAGS_HEAD + flags + GRPC_HEAD + public


def _value_type(reply: ReplyShape) -> str:
    """Return the type of ``Reply.value`` for a declared reply."""
    match reply:
        case Custom(description):
            return description
        case Empty():
            return "bool"
        case Rows(_, record_type):
            return f"list[Row[{record_type.__name__}]]"
        case Field(_, value_type, _, type() as summary):
            return f"{_value_type(value_type)} | {summary.__name__}"
        case Field(_, value_type) | WithMeta(value_type):
            return _value_type(value_type)
        case type():
            return reply.__name__
        case _:
            return re.sub(r"\w+\.", "", str(reply))


def _flag_rows() -> Iterator[str]:
    (flags,) = ast.parse(inspect.getsource(Flag)).body
    assert isinstance(flags, ast.ClassDef)
    for node, after in pairwise(flags.body):
        match node, after:
            case ast.Assign(targets=[ast.Name(name)]), ast.Expr(
                ast.Constant(str(text))
            ):
                yield f"| `{name}` | {' '.join(text.split())} |\n"
            case _:
                pass


PAGES = {
    "../client/pyconsul_client/sync/generated.py": sync_client.module,
    "design/rpc-methods.md": rpc_methods,
    ports.PAGE: ports.page,
    "reference/agent-tokens.md": agent_tokens.reference,
    "reference/config-entry-fields.md": config_entries.reference,
    "reference/configuration-keys.md": key_table.table,
    "reference/filters.md": http_api.filters_page,
    "reference/limits.md": limits,
    "reference/metrics.md": metrics,
    "reference/python-client-api.md": python_client.reference,
}
DIRECTORIES = {"reference/cli": cli.pages, "reference/http-api": http_api.pages}
"""The directories that contain only generated pages."""


def write_pages() -> None:
    """Write every page, and delete the generated pages that no longer exist."""
    docs = ROOT / "docs"
    texts = {name: page() for name, page in PAGES.items()}
    for directory, pages in DIRECTORIES.items():
        texts |= pages()
        (docs / directory).mkdir(exist_ok=True)
        for path in (docs / directory).glob("*.md"):
            if path.relative_to(docs).as_posix() not in texts:
                path.unlink()
    for name, text in texts.items():
        (docs / name).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    try:
        write_pages()
    except DescriptionError as error:
        sys.exit(str(error))
