"""Build the table of functions that Jinja2 templates can call.

Each function is available under a snake_case and a camelCase name. Using a function
without calling it raises an error that shows the correct syntax. Without that check,
``{{ timestamp }}`` would print a memory address and ``{% if services %}`` would always
be true.
"""

from __future__ import annotations

import fnmatch
from collections.abc import Callable, Iterable, Mapping
from functools import cache, lru_cache, partial
from typing import Any

from jinja2 import TemplateRuntimeError
from jinja2.defaults import DEFAULT_NAMESPACE
from jinja2.sandbox import safe_range

from pyconsul_template.data.pending import propagate_pending
from pyconsul_template.functions.helpers import (
    FUNCTIONS_ONLY,
    HELPERS,
    JINJA_FILTERS,
    as_filter,
    camel_case,
)
from pyconsul_template.jinja.go_functions import FILTERS, FUNCTIONS, SPELLINGS

Table = Mapping[str, Callable[..., Any]]


def not_called_error(name: str) -> TemplateRuntimeError:
    """Return the error for a function that is used without being called."""
    return TemplateRuntimeError(f"{name} is a function: write {name}(...)")


class CallRequired(partial[Any]):
    """A wrapper for a template function that permits no use other than a call.

    Printing it, iterating over it or using it in a condition raises an error.
    """

    __name__: str

    def _refuse(self, *_other: object) -> Any:
        raise not_called_error(self.__name__)

    __str__ = __repr__ = __bool__ = __len__ = __iter__ = __eq__ = _refuse
    __hash__ = object.__hash__


def require_calls(table: Table) -> Table:
    """Wrap template functions so that using one without calling it raises an error."""
    wrappers: dict[str, CallRequired] = {}
    for name, function in table.items():
        wrapper = wrappers[name] = CallRequired(function)
        wrapper.__name__ = name
    return wrappers


def with_aliases(functions: Table, denied: tuple[str, ...]) -> Table:
    """Return a table with each function under its snake_case and camelCase names.

    ``denied`` holds glob patterns. A function whose name matches one of them is
    replaced by a stub that raises an error.
    """
    table: dict[str, Callable[..., Any]] = {}
    for name, function in functions.items():
        names = _spellings(name)
        if any(fnmatch.fnmatchcase(n, p) for n in names for p in denied):
            function = _denied_function(name)
        table |= dict.fromkeys(names, function)
    return table


@cache
def _spellings(name: str) -> frozenset[str]:
    others = (known for known, own in SPELLINGS.items() if own == name)
    return frozenset((name, camel_case(name), *others))


def by_spelling(names: Iterable[str]) -> dict[str, str]:
    """Map each spelling of the functions' names to its snake_case name."""
    return {spelling: name for name in names for spelling in _spellings(name)}


class TemplateFunctions:
    """The functions of one template, each of which is prepared on its first use.

    A table of all functions would take most of a small template's memory. ``create``
    returns a function that is bound to the template, for a value of ``bound``.
    """

    def __init__(
        self,
        bound: Mapping[str, str],
        create: Callable[[str], Callable[..., Any]],
        denied: tuple[str, ...],
    ) -> None:
        self._shared = shared(denied)[0]
        self._bound, self._create, self._denied = bound, create, denied
        self._used: dict[str, Callable[..., Any]] = {}
        self.ids: set[int] = set()
        """The ``id()`` of each function that ``find`` has returned."""

    def names(self) -> set[str]:
        """Return the names of all functions."""
        return {*self._shared, *self._bound, *self._used}

    def add(self, functions: Table) -> None:
        """Add optional functions, except under names that are taken."""
        for name, function in functions.items():
            if name not in self._shared and name not in self._bound:
                self._keep(name, function)

    def find(self, name: str, default: Any) -> Any:
        """Return the function with this name, or ``default``."""
        function = self._used.get(name)
        if function is not None:
            return function
        if name in self._shared:
            return self._keep(name, self._shared[name])
        if own := self._bound.get(name):
            table = with_aliases({own: self._create(own)}, self._denied)
            return self._keep(name, require_calls(table)[name])
        return default

    def _keep(self, name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        # A replaced function would be freed, and another object could get its ID.
        function = self._used.setdefault(name, function)
        self.ids.add(id(function))
        return function


@lru_cache(16)
def shared(denied: tuple[str, ...]) -> tuple[Table, Table]:
    """Return the functions and filters that all Jinja2 templates share.

    ``denied`` holds glob patterns. A function or filter whose name matches one of them
    raises an error when it is called.
    """
    helpers = {name: propagate_pending(helper) for name, helper in HELPERS.items()}
    more = {name: propagate_pending(helper) for name, helper in FUNCTIONS.items()}
    filters = {
        name: as_filter(helper)
        for name, helper in helpers.items()
        if name not in FUNCTIONS_ONLY | JINJA_FILTERS
    }
    filters |= {name: as_filter(more[name]) for name in FILTERS}
    jinja = {**DEFAULT_NAMESPACE, "range": safe_range}
    functions = {**jinja, **with_aliases(helpers | more, denied)}
    return require_calls(functions), with_aliases(filters, denied)


def _denied_function(name: str) -> Callable[..., Any]:
    def deny(*_args: Any, **_kwargs: Any) -> Any:
        raise PermissionError(f"{name} is denied by function_denylist")

    return deny
