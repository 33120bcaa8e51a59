"""Find the loops of a Jinja2 template whose output can be cached.

A loop can be cached if it iterates over a Consul lookup, such as ``service``, and its
body reads only the loop's items. Its output is then reused until the lookup's result
changes. For example, if one of a thousand services changes, only that service's loop
runs again. A loop whose body also calls lookups is cached by ``BlockCache`` instead.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from jinja2 import nodes

from pyconsul_template.functions import balancers
from pyconsul_template.functions.helpers import HELPERS, camel_case
from pyconsul_template.jinja.effects import READING_METHODS, bound_names, jumps, walk

LISTS = frozenset(
    ("service", "connect", "services", "nodes", "tree", "safe_tree", "safeTree")
)
"""Lookups that return the same list object while their data is unchanged."""
_LOOKUPS = LISTS.union(
    ("key", "key_exists", "keyExists", "key_or_default", "keyOrDefault", "ls", "node")
)
"""Lookups whose result depends only on their arguments and on recorded queries."""
_HELPERS = frozenset((*HELPERS, *map(camel_case, HELPERS))) - {"timestamp", "loop"}
_FILTERS = _HELPERS.union(
    ("upper", "lower", "title", "replace", "length", "count", "sort", "default", "d"),
    ("first", "last", "int", "float", "string", "list", "unique", "abs", "round"),
    ("capitalize", "tojson", "dictsort", "format", "truncate", "min", "max", "bool"),
    ("ternary", "regex_replace", "regex_search", "ipwrap", "hash", "md5", "quote"),
)
"""Filters whose result depends only on their arguments."""
_PURE: tuple[type[nodes.Node], ...] = (
    *(nodes.Output, nodes.Literal, nodes.Getattr, nodes.Getitem, nodes.Slice),
    *(nodes.Compare, nodes.Operand, nodes.BinExpr, nodes.UnaryExpr, nodes.Concat),
    *(nodes.CondExpr, nodes.Keyword, nodes.Pair, nodes.Break, nodes.Continue),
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
        the loop iterated over. Nothing is stored if the key is ``None``.
        """
        text = "".join(parts)
        if key is not None:
            if len(self) >= ENTRIES_MAX:
                self.clear()
            self[key] = items, text
        return text


class CacheableLoop:
    """What the output of a loop over a lookup depends on."""

    def __init__(self, lookup: str, arguments: list[nodes.Expr]) -> None:
        self.arguments = arguments
        self.functions = {lookup}
        """The functions that the loop calls."""
        self.has_lookups = False
        """Whether the loop's body calls lookups."""
        self.has_blocks = False
        """Whether ``BlockCache`` can skip some of the loop's items."""

    def reads_only(self, parts: Iterable[nodes.Node], names: set[str]) -> bool:
        """Return whether ``parts`` have no effects, and use only these variables."""
        own = set(names)
        return all(self._is_pure(part, own) for part in parts)

    def has_pure_body(self, node: nodes.For, names: set[str]) -> bool:
        """Return whether a loop has no effects, and uses only its item and names."""
        own = names | bound_names([node.target])
        return (
            not node.recursive
            and self.reads_only(filter(None, [node.test]), own)
            and self.reads_only(node.body, own | {"loop"})
            and self.reads_only(node.else_, names)
        )

    def _is_pure(self, node: nodes.Node, names: set[str]) -> bool:
        children = [*node.iter_child_nodes()]
        match node:
            case nodes.Name():
                return node.name in names
            case nodes.Assign(target=nodes.Name(name=name)):
                is_pure = self._is_pure(node.node, names)
                names.add(name)
                return is_pure
            case nodes.If():
                branches = [node.test], node.body, node.elif_, node.else_
                return all(self.reads_only(branch, names) for branch in branches)
            case nodes.For():
                is_pure, children = self.has_pure_body(node, names), [node.iter]
            case nodes.Call(node=nodes.Name(name=name)):
                self.functions.add(name)
                self.has_lookups |= name in _LOOKUPS
                is_pure, children = name in _LOOKUPS or name in _HELPERS, children[1:]
            case nodes.Call(node=nodes.Getattr(attr=method)):
                is_pure = method in READING_METHODS
            case nodes.Filter():
                # Only a block repeats the warnings and queries of these filters.
                self.has_lookups |= node.name in balancers.NAMES
                is_pure = node.name in _FILTERS or node.name in balancers.NAMES
            case nodes.Test():
                is_pure = node.name not in _LOOKUPS
            case _:
                is_pure = isinstance(node, _PURE)
        return is_pure and self.reads_only(children, names)


def cacheable_loop(node: nodes.For) -> CacheableLoop | None:
    """Analyze a ``for`` loop; return ``None`` if its output cannot be cached."""
    match node.iter:
        case nodes.Call(node=nodes.Name(name=name), dyn_args=None, dyn_kwargs=None):
            arguments = [*node.iter.args, *(word.value for word in node.iter.kwargs)]
        case _:
            return None
    loop = CacheableLoop(name, arguments)
    if name not in LISTS or jumps(node) or not loop.has_pure_body(node, set()):
        return None
    # Blocks are skipped, so an iteration must not depend on the others.
    is_independent = not (node.else_ or any(map(_uses_loop, node.body)))
    loop.has_blocks = is_independent and (loop.has_lookups or name == "services")
    if loop.has_lookups:
        return loop if is_independent else None
    # The arguments are evaluated again for the cache key.
    return None if any(isinstance(n, nodes.Call) for n in walk(arguments)) else loop


def _uses_loop(node: nodes.Node) -> bool:
    if isinstance(node, nodes.Name):
        return node.name == "loop"
    inner = ("body",) if isinstance(node, nodes.For) else ()
    return any(map(_uses_loop, node.iter_child_nodes(exclude=inner)))
