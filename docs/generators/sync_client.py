"""Generate the methods of ``SyncClient`` from the asynchronous client's declarations.

Each method only forwards its arguments. Unlike a dynamic proxy, source code gives type
checkers and editors the signatures and docstrings.
"""

from __future__ import annotations

import ast
import copy
import re

import pyconsul_client
from pyconsul_client import Client

from .client_source import (
    Function,
    class_source,
    functions,
    groups,
    library_classes,
    methods,
    record_name,
    ruff,
)

HEAD = '''\
"""The calls of ``SyncClient``. Do not edit: ``make docs`` generates this file."""

from __future__ import annotations

import builtins
import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeVar

{imports}
from ..api.kv_history import Point
from ..caller import CLIENT_TIMEOUT, PLAIN
from ..transport import REQUEST_TIMEOUT
from .handles import SyncLock, SyncRegistration
from .portal import Group, Portal

T = TypeVar("T")  # ``get_type_hints`` does not see the type parameters of a class.
'''
WRITTEN_SEPARATELY = ("aclose", "lead")
ASYNC_ONLY_ARGUMENTS = ("service", "transport")


def module() -> str:
    """Return the source code of ``sync/generated.py``."""
    client = Client(environ={})
    classes: dict[type, str] = {}
    _add_classes(client, classes)
    init = copy.deepcopy(functions(Client)["__init__"])
    for name in ASYNC_ONLY_ARGUMENTS:
        position = [one.arg for one in init.args.kwonlyargs].index(name)
        del init.args.kwonlyargs[position], init.args.kw_defaults[position]
    source = HEAD.format(imports=_imports()) + "".join(classes.values())
    source += f'''
class GeneratedClient(Group):
    """The part of ``SyncClient`` that mirrors ``Client``."""
    def __init__({ast.unparse(init.args)}) -> None:
        client = Client({_arguments(init)})
        self.options = client.options
        self.queries = client.queries
        portal, path = Portal(client.options, timeout), ""
{_attributes(client)}'''
    source += "".join(
        _method(one) for one in methods(Client) if one.name not in WRITTEN_SEPARATELY
    )
    return ruff(ruff(source, "check", "--fix-only", "--select=I,F401"), "format")


def _imports() -> str:
    """Import every public name that an annotation can use; ruff removes the others."""
    names = [name for name in pyconsul_client.__all__ if not name.startswith("Sync")]
    modules = {name: getattr(pyconsul_client, name).__module__ for name in names}
    return "\n".join(
        f"from ..{module.partition('.')[2]} import {name}"
        for name, module in modules.items()
    )


def _add_classes(owner: object, classes: dict[type, str]) -> None:
    for _, group in groups(owner):
        _add_classes(group, classes)
        for kind in library_classes(type(group)):
            node = class_source(kind)
            bases = [
                re.sub(r"\w+Api", r"Sync\g<0>", ast.unparse(base))
                for base in node.bases
            ]
            if len(library_classes(kind)) == 1:
                bases.insert(0, "Group")
            parameters = [one.name for one in node.type_params]
            generic = f"[{', '.join(parameters)}]" if parameters else ""
            source = f"class Sync{node.name}{generic}({', '.join(bases)}):\n"
            source += f'    """{ast.get_docstring(node, clean=False)}"""\n'
            if any(groups(group)):
                source += "    def __init__(self, portal: Portal, path: str) -> None:\n"
                source += _attributes(group)
            classes[kind] = source + "".join(map(_method, methods(kind)))


def _attributes(owner: object) -> str:
    source = "        super().__init__(portal, path)\n"
    for name, group in groups(owner):
        kind = f"Sync{type(group).__name__}"
        if getattr(group, "__parameters__", ()):
            kind += f"[{record_name(group)}]"
        source += f'        self.{name} = {kind}(portal, path + "{name}.")\n'
    return source


def _arguments(method: Function) -> str:
    assert (method.args.vararg, method.args.kwarg) == (None, None), method.name
    words = [one.arg for one in method.args.args[1:]]
    return ", ".join(words + [f"{one.arg}={one.arg}" for one in method.args.kwonlyargs])


def _method(method: Function) -> str:
    assert method.returns is not None
    result, arguments = ast.unparse(method.returns), _arguments(method)
    parameters, timeout = copy.deepcopy(method.args), "None"
    is_call = isinstance(method, ast.AsyncFunctionDef) or "AsyncIterator" in result
    if is_call and "timeout" not in arguments:
        parameters.kwonlyargs.append(ast.arg("timeout", ast.Name("float | None")))
        parameters.kw_defaults.append(ast.Constant(None))
        timeout = "timeout"
    forwarded = ", ".join(filter(None, (repr(method.name), timeout, arguments)))
    if result.startswith("AsyncIterator"):
        result, body = result.removeprefix("Async"), f"self._iterate({forwarded})"
    elif isinstance(method, ast.AsyncFunctionDef):
        body = f"self._call({forwarded})"
    else:
        result = f"Sync{result}"
        create = f"lambda client: client.{method.name}({arguments})"
        body = f"{result}(self._portal, {create})"
    text = (ast.get_docstring(method, clean=False) or "").replace("async with", "with")
    return (
        f"    def {method.name}({ast.unparse(parameters)}) -> {result}:\n"
        f'        """{text}"""\n        return {body}\n'
    )
