"""Find the loops of a Go template whose output can be cached.

A loop can be cached if it iterates over a Consul lookup, such as ``service``, and its
body reads only the loop's items. Its output is then reused until the lookup's result
changes. For example, if one of a thousand services changes, only that service's loop
runs again. A loop whose body also calls lookups is cached by ``BlockCache`` instead.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from pyconsul_template.ctmpl.nodes import (
    Action,
    Branch,
    Call,
    Chain,
    Command,
    Dot,
    Function,
    Jump,
    Literal,
    Nil,
    Node,
    Pipe,
    Text,
    Variable,
)
from pyconsul_template.data.pending import PENDING, joined

LIST_LOOKUPS = frozenset(
    ("service", "safeService", "connect", "services", "nodes", "tree", "safeTree")
)
"""Lookups that return the same list object while their data is unchanged."""
PURE_FUNCTIONS = frozenset(
    (
        *("and", "or", "not", "eq", "ne", "lt", "le", "gt", "ge", "len", "index"),
        *("slice", "print", "println", "printf", "html", "js", "urlquery"),
        *("split", "join", "trim", "trimPrefix", "trimSuffix", "trimSpace"),
        *("toLower", "toUpper", "toTitle", "replaceAll", "regexMatch"),
        *("regexReplaceAll", "indent", "base64Encode", "base64Decode"),
        *("contains", "in", "containsAll", "containsAny", "containsNone"),
        *("containsNotAll", "add", "subtract", "multiply", "divide", "modulo"),
        *("parseBool", "parseInt", "parseFloat", "sha256Hex", "md5sum"),
    )
)
"""Pure functions, whose result depends only on their arguments."""
_TRACKED_FUNCTIONS = PURE_FUNCTIONS.union(
    LIST_LOOKUPS,
    ("haproxyServers", "nginxServers", "hostPort", "serverName"),
    ("key", "keyExists", "keyOrDefault", "ls", "safeLs", "node"),
)
"""Functions whose result depends only on their arguments and on recorded queries."""

LoopOutputs = dict[Any, tuple[Any, str, int]]
"""The cache of one loop, keyed by the arguments of the lookup that it iterates over.

Each entry holds the lookup's list, the loop's output, and the number of iterations of
nested loops.
"""
ENTRIES_MAX = 16_384
"""Maximum number of entries in one loop's cache; a full cache is cleared."""


def cache_output(
    cache: LoopOutputs, key: Any, items: Any, parts: Iterable[str], iterations: int
) -> str:
    """Join a loop's output ``parts``, store the text in ``cache`` and return it.

    ``key`` identifies the arguments of the Consul lookup that the loop iterates over,
    and ``items`` is that lookup's result. The text is stored only if ``items`` is a
    list. The iteration count ``iterations`` is stored with the text.
    """
    text = joined(parts)
    if items.__class__ is list and text is not PENDING:
        if len(cache) >= ENTRIES_MAX:
            cache.clear()
        cache[key] = items, text, iterations
    return text


def cacheable_lookup(node: Branch) -> Command | None:
    """Return the Consul lookup call that a ``range`` loop iterates over.

    Returns ``None`` if the loop's output cannot be cached.
    """
    if not _is_over_lookup(node):
        return None
    command = node.pipe.commands[0]
    if any(isinstance(word, Pipe | Function | Nil) for word in command.args[1:]):
        return None
    return command if _Body(node, PURE_FUNCTIONS).nodes(node.body) else None


def has_cacheable_blocks(node: Branch) -> bool:
    """Return whether a loop's body depends only on its item and on Consul lookups."""
    return _is_over_lookup(node) and _Body(node, _TRACKED_FUNCTIONS).nodes(node.body)


def _is_over_lookup(node: Branch) -> bool:
    pipe = node.pipe
    # A loop with an index variable is not cached: the index must still be counted.
    if node.kind != "range" or len(pipe.commands) != 1 or len(pipe.declared) > 1:
        return False
    first = pipe.commands[0].args[0]
    return pipe.declares and isinstance(first, Function) and first.name in LIST_LOOKUPS


def has_loop(nodes: list[Node]) -> bool:
    """Return whether a block contains a loop."""
    return any(
        node.kind == "range" or has_loop([*node.body, *(node.otherwise or ())])
        for node in nodes
        if isinstance(node, Branch)
    )


def jumps_of(nodes: list[Node]) -> set[str]:
    """Return the ``break`` and ``continue`` keywords in ``nodes``, as a set.

    Keywords that belong to a loop nested inside ``nodes`` are ignored.
    """
    jumps: set[str] = set()
    for node in nodes:
        if isinstance(node, Jump):
            jumps.add(node.kind)
        elif isinstance(node, Branch):
            inner = [] if node.kind == "range" else node.body
            jumps |= jumps_of([*inner, *(node.otherwise or ())])
    return jumps


class _Body:
    """Checks that a loop's body uses only its item, its variables and ``functions``."""

    def __init__(self, loop: Branch, functions: frozenset[str]) -> None:
        self._functions = functions
        self._own = {variable.slot for variable in loop.pipe.declared}
        """The slots of the variables that the loop has declared so far."""

    def nodes(self, nodes: list[Node]) -> bool:
        return all(map(self._node, nodes))

    def _node(self, node: Node) -> bool:
        match node:
            case Text() | Jump():
                return True
            case Action():
                return self._pipe(node.pipe)
            case Branch():
                return (
                    self._pipe(node.pipe)
                    and self.nodes(node.body)
                    and self.nodes(node.otherwise or [])
                )
            case Call():
                return False
            case _:
                raise AssertionError(type(node))

    def _pipe(self, pipe: Pipe) -> bool:
        if not all(map(self._command, pipe.commands)):
            return False
        if pipe.declares:
            self._own.update(variable.slot for variable in pipe.declared)
        return all(variable.slot in self._own for variable in pipe.declared)

    def _command(self, command: Command) -> bool:
        first, *rest = command.args
        if isinstance(first, Chain) and rest and first.fields[-1] != "Contains":
            return False  # A method call, other than a test for a tag.
        return all(map(self._value, command.args))

    def _value(self, node: Node) -> bool:
        match node:
            case Literal() | Nil() | Dot():
                return True
            case Variable():
                return node.slot in self._own
            case Function():
                return node.name in self._functions
            case Chain():
                return self._value(node.base)
            case Pipe():
                return self._pipe(node)
            case _:
                raise AssertionError(type(node))
