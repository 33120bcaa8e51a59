"""Adapt Jinja2's filters and tests to pending data, and make filters return lists."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import wraps
from typing import Any, cast

from jinja2 import Environment, filters, pass_environment, tests

from pyconsul_template.data.pending import PENDING, NotReady
from pyconsul_template.data.records import Row

_SELECTIONS = frozenset(("select", "reject", "selectattr", "rejectattr"))
GENERATORS = _SELECTIONS | {"map", "unique", "reverse", "items", "batch", "slice"}


def _adapted(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    is_generator = name in GENERATORS

    @wraps(function)
    def apply(*args: Any, _defers_errors: bool = False, **kwargs: Any) -> Any:
        for value in args:
            if value is PENDING:
                return value
        result = function(*args, **kwargs)
        if not (is_generator and isinstance(result, Iterator)):
            return result
        if _defers_errors and any(isinstance(value, Iterator) for value in args):
            return cast("Any", result)
        try:
            # A generator is always true, and is empty in its second loop.
            return list(cast("Iterator[Any]", result))
        except NotReady:
            if name in _SELECTIONS:
                # Start the queries of all items now, instead of one in each pass.
                for item in args[1]:
                    with suppress(NotReady):
                        list(function(args[0], [item], *args[2:], **kwargs))
            return PENDING
        except Exception:
            if not _defers_errors:
                raise
            # `first` follows, and might never reach the item that failed.
            return function(*args, **kwargs)

    return apply


@pass_environment
def _sum(
    environment: Environment, iterable: Any, attribute: Any = None, start: Any = 0
) -> Any:
    """Add items. Tags are tuples, which Python does not add to lists."""
    if attribute is not None:
        iterable = map(filters.make_attrgetter(environment, attribute), iterable)
    if start.__class__ is list:
        iterable = (list(i) if i.__class__ in (tuple, Row) else i for i in iterable)
    return sum(iterable, start)


def _map_if_none(value: Any) -> Any:
    return {} if value is None else value


FILTERS, TESTS = (
    {name: _adapted(name, function) for name, function in table.items()}
    for table in cast("list[dict[str, Any]]", [filters.FILTERS, tests.TESTS])
)
FILTERS["sum"] = _adapted("sum", _sum)
FILTERS["_map_if_none"] = _map_if_none
