"""Find the loops of a Jinja2 template whose output can be cached.

A loop can be cached if it iterates over a Consul lookup, such as ``service``, and its
body reads only the loop's items. Its output is then reused until the lookup's result
changes. For example, if one of a thousand services changes, only that service's loop
runs again.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from jinja2 import nodes

LISTS = frozenset(
    ("service", "connect", "services", "nodes", "tree", "safe_tree", "safeTree")
)
"""Lookups that return the same list object while their data is unchanged."""
FILTERS = frozenset(
    (
        *("upper", "lower", "title", "trim", "replace", "join", "length", "sort"),
        *("default", "first", "last", "int", "float", "string", "list", "unique"),
        *("indent", "abs", "round", "capitalize", "tojson", "dictsort"),
    )
)
"""Built-in Jinja2 filters whose result depends only on their arguments."""
PURE: tuple[type[nodes.Node], ...] = (
    *(nodes.Output, nodes.If, nodes.TemplateData, nodes.Const, nodes.Getattr),
    *(nodes.Getitem, nodes.Compare, nodes.Operand, nodes.And, nodes.Or, nodes.Not),
    *(nodes.Concat, nodes.CondExpr, nodes.Add, nodes.Sub, nodes.Mul),
)
ENTRIES_MAX = 16_384
"""Maximum number of entries in one template's cache; a full cache is cleared."""


class LoopCache(dict[Any, tuple[Any, str]]):
    """A cache of the text that a template's loops have rendered.

    Each text is stored with the list that the loop iterated over. It is reused for as
    long as the loop gets the same list.
    """

    def keep(self, key: Any, items: Any, parts: Iterable[str]) -> str:
        """Join a loop's output ``parts``, store the text in the cache and return it.

        ``key`` identifies the loop and its arguments, and ``items`` is the list that
        the loop iterated over.
        """
        text = "".join(parts)
        if items.__class__ is list:
            if len(self) >= ENTRIES_MAX:
                self.clear()
            self[key] = items, text
        return text


def cacheable_lookup(node: nodes.For) -> nodes.Call | None:
    """Return the Consul lookup call that a ``for`` loop iterates over.

    Returns ``None`` if the loop's output cannot be cached.
    """
    called, target = node.iter, node.target
    if node.recursive or node.test is not None or node.else_:
        return None
    if not (isinstance(called, nodes.Call) and isinstance(called.node, nodes.Name)):
        return None
    if called.node.name not in LISTS or not isinstance(target, nodes.Name):
        return None
    if called.kwargs or called.dyn_args is not None or called.dyn_kwargs is not None:
        return None
    if any(
        isinstance(argument, nodes.Call) or argument.find(nodes.Call) is not None
        for argument in called.args
    ):
        return None
    return called if all(_is_pure(part, target.name) for part in node.body) else None


def _is_pure(node: nodes.Node, item: str) -> bool:
    if isinstance(node, nodes.Name):
        return node.name == item and node.ctx == "load"
    is_known = isinstance(node, PURE)
    if isinstance(node, nodes.Filter):
        is_known = node.name in FILTERS
    return is_known and all(_is_pure(part, item) for part in node.iter_child_nodes())
