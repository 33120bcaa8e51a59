"""Generate the Python client's API reference from its signatures and docstrings."""

from __future__ import annotations

import ast
import enum
import inspect
import re
from collections.abc import Iterator
from itertools import pairwise

import msgspec

import pyconsul_client

from .client_source import (
    Function,
    class_source,
    functions,
    groups,
    library_classes,
    methods,
    record_name,
)

HEAD = """\
# Python client API

This page is generated from the source code by `make docs`.
[Python client library](python-client.md) describes the behaviour that all calls share.

Import every name from `pyconsul_client`. `SyncClient` has the same calls as `Client`
without `await`, and returns an `Iterator` in place of an `AsyncIterator`.
"""
SECTIONS = {
    "Views": ("Queries", "Views", "View", "SyncView", "Rules", "Query", "Kind"),
    "Locks": ("Lock", "SyncLock", "HeldLock", "LockRules"),
    "Registrations": ("Registration", "SyncRegistration"),
    "Reads": ("Read", "Found", "Page", "Trust"),
}
CONSTRUCTED = ("Client", "Views")
"""The classes that an application creates itself, apart from structs."""
ONLY = {
    "View": {"data", "ready", "error", "index", "trust", "wait_ready"},
    "SyncView": {"data", "ready", "error", "index", "trust", "wait_ready", "close"},
    "Views": {"get", "keep", "begin"},
}
"""The members for applications, in classes that also have members for the library."""


def reference() -> str:
    """Return the Markdown of the page."""
    public = {name: getattr(pyconsul_client, name) for name in pyconsul_client.__all__}
    parts = ["## Clients", *_class(public["Client"]), *_class(public["SyncClient"])]
    parts += ["## Calls", *_calls(public["Client"](environ={}), "client")]
    (kv_op,) = ast.parse(inspect.getsource(public["kv_op"])).body
    assert isinstance(kv_op, ast.FunctionDef)
    parts += _function(kv_op, "kv_op")
    for title, names in SECTIONS.items():
        parts += [f"## {title}", *(part for n in names for part in _class(public[n]))]
    classes = [kind for kind in public.values() if isinstance(kind, type)]
    for title, base in (("Exceptions", "ClientError"), ("Records", "Record")):
        parts.append(f"## {title}")
        for kind in classes:
            if base in (one.__name__ for one in kind.__mro__):
                parts += _class(kind)
    return HEAD + "\n" + "\n\n".join(filter(None, parts)) + "\n"


def _markdown(docstring: str | None) -> str:
    return inspect.cleandoc(docstring or "").replace("``", "`")


def _calls(owner: object, path: str) -> Iterator[str]:
    for name, group in groups(owner):
        yield f"### `{path}.{name}`"
        yield _markdown(group.__doc__)
        for kind in library_classes(type(group)):
            for method in methods(kind):
                for part in _function(method, f"{path}.{name}.{method.name}"):
                    yield re.sub(r"\bT\b", record_name(group) or "T", part)
        yield from _calls(group, f"{path}.{name}")


def _function(node: Function, name: str) -> Iterator[str]:
    args = node.args
    defaults = [None] * (len(args.args) - len(args.defaults)) + args.defaults
    words = [*map(_parameter, args.args, defaults, strict=False)]
    if args.vararg or args.kwonlyargs:
        words.append("*" + (args.vararg.arg if args.vararg else ""))
    words += map(_parameter, args.kwonlyargs, args.kw_defaults, strict=False)
    if args.kwarg:
        words.append(f"**{ast.unparse(args.kwarg)}")
    words = [word for word in words if word != "self"]
    assert node.returns is not None
    result = "" if node.name == "__init__" else f" -> {ast.unparse(node.returns)}"
    if isinstance(node, ast.AsyncFunctionDef) and "AsyncIterator" not in result:
        name = f"await {name}"
    text = f"{name}({', '.join(words)}){result}"
    if len(text) > 88:
        text = f"{name}(\n" + "".join(f"    {w},\n" for w in words) + f"){result}"
    text = text.replace("builtins.", "").replace("PLAIN", "Read()").replace("'", '"')
    yield f"```text\n{text}\n```"
    yield _markdown(ast.get_docstring(node))


def _parameter(argument: ast.arg, default: ast.expr | None) -> str:
    return ast.unparse(argument) + (f" = {ast.unparse(default)}" if default else "")


def _class(kind: type) -> Iterator[str]:
    name = kind.__name__
    yield f"### `{name}`"
    if name in CONSTRUCTED:
        yield from _function(functions(kind)["__init__"], name)
    yield _markdown(kind.__doc__)
    if issubclass(kind, Exception):
        bases = " and ".join(f"`{base.__name__}`" for base in kind.__bases__)
        yield f"It derives from {bases}."
        return
    yield "\n".join(
        f"- `{declaration}`"
        + (f": {' '.join(_markdown(text).split())}" if text else "")
        for member, declaration, text in _attributes(kind)
        if member[0] != "_" and member in ONLY.get(name, {member})
    )
    for method in methods(kind):
        if method.name in ONLY.get(name, {method.name}):
            yield from _function(method, f"{name}.{method.name}")


def _attributes(kind: type) -> Iterator[tuple[str, str, str]]:
    """Yield the name, declaration and docstring of each field and property."""
    has_fields = issubclass(kind, msgspec.Struct | enum.Enum)
    is_record = "Record" in (base.__name__ for base in kind.__mro__)
    body = [node for one in library_classes(kind) for node in class_source(one).body]
    if init := functions(kind).get("__init__"):
        body = init.body + body
    docstrings = [class_source(one).body[0] for one in library_classes(kind)]
    for node, after in pairwise([*body, None]):
        match after:
            case ast.Expr(ast.Constant(str(text))) if after not in docstrings:
                pass
            case _:
                text = ""
        match node:
            case ast.AnnAssign(target=ast.Name(name)) if not is_record:
                yield name, ast.unparse(node).replace("'", '"'), text
            case ast.AnnAssign(target=ast.Name(name) | ast.Attribute(attr=name)) if (
                text or has_fields
            ):
                yield name, f"{name}: {ast.unparse(node.annotation)}", text
            case ast.Assign(targets=[ast.Name(name) | ast.Attribute(attr=name)]) if (
                text
            ):
                yield name, name, text
            case ast.FunctionDef(
                name, decorator_list=[ast.Name("property" | "cached_property")]
            ):
                assert node.returns is not None
                # The API groups have their own sections.
                if not (result := ast.unparse(node.returns)).endswith("Api"):
                    yield name, f"{name}: {result}", ast.get_docstring(node) or ""
            case _:
                pass
