"""Rewrite the expressions in which a filter's result depends on how it is used.

Filters give Ansible's results. Each rewrite also accepts an idiom for which that result
alone would cause an error or defeat the template's own guard.
"""

from __future__ import annotations

from collections.abc import Callable, Container

from jinja2 import nodes

from pyconsul_template.jinja import ansible
from pyconsul_template.jinja.builtins import GENERATORS

_READ_MAPS = frozenset(("length", "count", "items", "dictsort", "list", "sort", "join"))
_KEEP_UNDEFINED = ansible.FILTERS.keys() - {"mandatory", "ternary", "type_debug"}


def rewrite(tree: nodes.Template) -> None:
    """Rewrite the syntax tree of one file in place."""
    is_document = _results(tree, lambda node: node.name == "from_yaml")
    is_address = _results(tree, _is_address_test)
    for node in [*tree.find_all(nodes.Node)]:
        match node:
            case nodes.Filter(name="first"):
                _mark(node.node, GENERATORS - ansible.FILTERS.keys(), "_defers_errors")
            case nodes.Filter(name="default" | "d"):
                _mark(node.node, _KEEP_UNDEFINED, "_keeps_undefined")
            case nodes.Test(name="none") if node.node and is_address(node.node):
                node.node = nodes.Or(node.node, nodes.Const(None))
            # An empty YAML document is none, but can also be read as an empty map.
            case nodes.For() if is_document(node.iter):
                node.iter = _or_map(node.iter)
            case nodes.Operand(op="in" | "notin") if is_document(node.expr):
                node.expr = _or_map(node.expr)
            case nodes.Getattr(attr="items" | "keys" | "values" | "get") if is_document(
                node.node
            ):
                node.node = _or_map(node.node)
            case nodes.Filter(node=nodes.Expr() as value) if (
                node.name in _READ_MAPS and is_document(value)
            ):
                node.node = _or_map(value)
            case _:
                pass


def _is_address_test(node: nodes.Filter) -> bool:
    """Return whether a filter reports an invalid address as false, never as none."""
    is_test = node.args in ([], [nodes.Const("ipv4")])
    return node.name == "ipaddr" and is_test and not node.kwargs


def _results(
    tree: nodes.Template, matches: Callable[[nodes.Filter], bool]
) -> Callable[[nodes.Node], bool]:
    """Return a test for a matching filter, or a variable that only such filters set."""

    def is_filter(node: nodes.Node) -> bool:
        return isinstance(node, nodes.Filter) and matches(node)

    targets = {id(n.target) for n in tree.find_all(nodes.Assign) if is_filter(n.node)}
    bound = [name for name in tree.find_all(nodes.Name) if name.ctx != "load"]
    names = {n.name for n in bound} - {n.name for n in bound if id(n) not in targets}
    return lambda n: n.name in names if isinstance(n, nodes.Name) else is_filter(n)


def _or_map(node: nodes.Node) -> nodes.Expr:
    return nodes.Filter(node, "_map_if_none", [], [], None, None, lineno=node.lineno)


def _mark(node: nodes.Node | None, names: Container[str], keyword: str) -> None:
    """Pass a keyword to a chain of filters, as far as they have one of the names."""
    while isinstance(node, nodes.Filter) and node.name.rpartition(".")[2] in names:
        node.kwargs = [*node.kwargs, nodes.Keyword(keyword, nodes.Const(True))]  # pyright: ignore[reportAttributeAccessIssue]
        node = node.node
