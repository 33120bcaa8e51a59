"""Find the undefined variables, filters and tests in the files of a Jinja2 template.

``check`` must accept every template that renders. A variable is therefore reported only
if no branch and no other file can define it, and the template never tests for it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from jinja2 import Environment, nodes

from pyconsul_template.data.records import did_you_mean
from pyconsul_template.jinja.effects import assigned_names, bound_names, walk
from pyconsul_template.jinja.hints import filter_hint, variable_hint
from pyconsul_template.jinja.on_demand import unsupported_reason

_IMPLICIT = frozenset(("self", "super", "caller", "varargs", "kwargs", "loop"))
_NAME_ARGUMENTS = {
    "map": ("filter", 0),
    **dict.fromkeys(("select", "reject"), ("test", 0)),
    **dict.fromkeys(("selectattr", "rejectattr"), ("test", 1)),
}
"""The filters that take the name of a filter or test, and its position."""


def optional_names(trees: Iterable[nodes.Node], functions: Collection[str]) -> set[str]:
    """Return the variables, fields and filters whose absence a template can handle."""
    names: set[str] = set()
    used: set[str] = set()
    assignments: list[tuple[str, nodes.Node]] = []
    macros: dict[str, list[str]] = {}
    calls: list[tuple[str, nodes.Call]] = []
    for node in walk(trees):
        match node:
            case nodes.Filter(name="default" | "d"):
                names.update(*map(_path, [node.node, *node.args]))
            case nodes.Filter(name="ternary"):
                names.update(*map(_path, node.args))
            case nodes.Test() if not node.args:
                names.update(_path(node.node))
            case nodes.Assign(target=nodes.Name(name=name)):
                assignments.append((name, node.node))
            case nodes.Macro():
                macros[node.name] = parameters = [arg.name for arg in node.args]
                assignments += zip(parameters[::-1], node.defaults[::-1], strict=False)
            case nodes.Call(node=nodes.Name(name=name) | nodes.Getattr(attr=name)):
                calls.append((name, node))
            case nodes.Name(ctx="load"):
                used.add(node.name)
            case _:
                pass
    for name, call in calls:
        if name not in functions:
            assignments += zip(macros.get(name, ()), call.args, strict=False)
            assignments += [(keyword.key, keyword.value) for keyword in call.kwargs]
    # An undefined value can be passed on; only its use is an error.
    count = -1
    while count != (count := len(names)):
        for target, value in assignments:
            if target in names or target not in used:
                names.update(_path(value))
    return names


def _path(node: nodes.Node | None) -> list[str]:
    """Return the names in an expression such as ``a.b['c']``."""
    match node:
        case nodes.Name():
            return [node.name]
        case nodes.Const():
            return [str(node.value)]
        case nodes.Getattr():
            return [node.attr, *_path(node.node)]
        case nodes.Getitem():
            return [*_path(node.arg), *_path(node.node)]
        case _:
            return []


def undefined_names(tree: nodes.Node, known: set[str]) -> Iterator[tuple[int, str]]:
    """Yield the line and message for the first use of each undefined variable."""
    known = known.union(_IMPLICIT, *map(assigned_names, walk([tree])))
    reported: set[str] = set()
    for node in _free_names(tree, known):
        if node.name not in reported:
            reported.add(node.name)
            hint = variable_hint(node.name) or did_you_mean(node.name, known)
            yield node.lineno, f"'{node.name}' is undefined{hint}"


def _free_names(node: nodes.Node, known: set[str]) -> Iterator[nodes.Name]:
    match node:
        case nodes.Name() if node.name not in known:
            yield node
        case nodes.For():
            known = known | bound_names([node.target])
        case nodes.Macro() | nodes.CallBlock():
            known = known | bound_names(node.args)
        case nodes.With():
            known = known | bound_names(node.targets)
        case _:
            pass
    for child in node.iter_child_nodes():
        yield from _free_names(child, known)


def unknown_filters(
    tree: nodes.Node, environment: Environment
) -> Iterator[tuple[int, str]]:
    """Yield the line and message for each filter or test that is not available."""
    tables: dict[str, Collection[str]] = {
        "filter": environment.filters,
        "test": environment.tests,
    }
    tested = {
        name
        for node in tree.find_all(nodes.Test)
        if node.name in tables
        for name in _path(node.node)
    }
    for node in walk([tree]):
        if isinstance(node, nodes.Name | nodes.Filter) and (
            reason := unsupported_reason(node.name)
        ):
            yield node.lineno, reason
        if not isinstance(node, nodes.Filter | nodes.Test):
            continue
        uses = [(type(node).__name__.lower(), node.name)]
        if node.name in _NAME_ARGUMENTS:
            kind, at = _NAME_ARGUMENTS[node.name]
            given = node.args[at : at + 1]
            uses += [(kind, str(a.value)) for a in given if isinstance(a, nodes.Const)]
        for kind, name in uses:
            if name not in tables[kind] and name not in tested:
                hint = filter_hint(name) or did_you_mean(name, tables[kind])
                yield node.lineno, f"No {kind} named {name!r}{hint}"
