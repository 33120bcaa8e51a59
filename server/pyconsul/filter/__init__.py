"""Compile filter expressions (``?filter=``) to Python predicates.

``compile_filter`` caches recent expressions, because blocking queries send the same
expressions repeatedly.
"""

from __future__ import annotations

from collections import OrderedDict

from pyconsul.filter.schema import (
    CHECK_SERVICE_NODE,
    HEALTH_CHECK,
    INTENTION,
    MEMBER,
    NODE,
    NODE_INFO,
    NODE_SERVICE,
    SERVICE_NODE,
    Schema,
)
from pyconsul.types.errors import ConsulError
from pyconsul_client.filter.compiler import Predicate, compile_tree
from pyconsul_client.filter.parser import ExpressionError, parse
from pyconsul_client.formats.goregex import Regex, RegexError, compile_regex

__all__ = [
    "CHECK_SERVICE_NODE",
    "HEALTH_CHECK",
    "INTENTION",
    "MEMBER",
    "NODE",
    "NODE_INFO",
    "NODE_SERVICE",
    "SERVICE_NODE",
    "FilterCache",
    "FilterError",
    "Predicate",
    "Regex",
    "RegexError",
    "Schema",
    "compile_filter",
    "compile_regex",
]

_CACHED_MAX = 256
_CACHED_CHARS_MAX = 2048
"""Length in characters above which a compiled expression is not cached."""


class FilterError(ConsulError):
    """A filter expression is invalid.

    ``detail`` describes the problem without the fixed prefix of the error message.
    """

    def __init__(self, detail: str) -> None:
        super().__init__(f"Failed to create boolean expression evaluator: {detail}")
        self.detail = detail


class FilterCache:
    """An LRU cache of compiled filter expressions, keyed by text and schema."""

    def __init__(self, size: int = _CACHED_MAX) -> None:
        self._size = size
        self._entries: OrderedDict[tuple[str, int], Predicate] = OrderedDict()

    def __len__(self) -> int:
        return len(self._entries)

    def compile(self, text: str, schema: Schema) -> Predicate:
        """Return the predicate for an expression, compiling it if it is not cached."""
        key = (text, id(schema))
        predicate = self._entries.get(key)
        if predicate is not None:
            self._entries.move_to_end(key)
            return predicate
        try:
            predicate = compile_tree(parse(text), schema)
        except ExpressionError as error:
            raise FilterError(str(error)) from None
        if len(text) <= _CACHED_CHARS_MAX:
            self._entries[key] = predicate
            if len(self._entries) > self._size:
                self._entries.popitem(last=False)
        return predicate


_CACHE = FilterCache()


def compile_filter(text: str, schema: Schema) -> Predicate:
    """Compile a filter expression to a predicate over records of ``schema``.

    ``schema`` must be a module constant, because the cache is keyed by its object
    identity. Raises ``FilterError`` if the expression is invalid. An empty ``text``
    does not mean "no filter" here, so callers must handle that case themselves.
    """
    return _CACHE.compile(text, schema)
