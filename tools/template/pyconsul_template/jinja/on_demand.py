"""Functions and filters that are registered only if a Jinja2 template mentions them.

Every name in an environment takes memory for each template, so these names are added
only to templates whose text contains them.
"""

from __future__ import annotations

import importlib
import re
from collections.abc import Callable
from typing import Any

from pyconsul_template.data.pending import propagate_pending
from pyconsul_template.errors import UnavailableFunction
from pyconsul_template.functions.helpers import as_filter

_WORD = re.compile(r"\b[A-Za-z]\w+")
_FUNCTIONS = {
    **{"parse_csv": "parse_csv", "parseCSV": "parse_csv"},
    **{"sort_by": "sort_by", "sortBy": "sort_by"},
}
"""Functions that also work as filters; the value is their last argument."""
Table = dict[str, Callable[..., Any]]


def named_in(text: str) -> tuple[Table, Table]:
    """Return the optional functions and filters whose names occur in a template's text.

    The first table holds the functions, and the second holds the filters.
    """
    words = set(_WORD.findall(text))
    functions: Table = {
        word: propagate_pending(_lazy(_FUNCTIONS[word]))
        for word in words & _FUNCTIONS.keys()
    }
    filters: Table = {name: as_filter(own) for name, own in functions.items()}
    return functions, filters


def unsupported_reason(name: str) -> str:
    """Return why the sprig function ``name`` is not supported.

    Returns ``""`` if the function is supported or ``name`` is not a sprig function.
    """
    if name.startswith("sprig_"):
        from pyconsul_template.ctmpl.sprig_all import TABLE

        function, _ = TABLE.get(name.removeprefix("sprig_"), (None, ""))
        if isinstance(function, UnavailableFunction):
            return function.reason
    return ""


def _lazy(name: str) -> Callable[..., Any]:
    """Return a proxy for the function ``name`` of the ``formats`` module.

    The proxy imports that module on its first call.
    """

    def call(*args: Any, **kwargs: Any) -> Any:
        module = importlib.import_module("pyconsul_template.functions.formats")
        return getattr(module, name)(*args, **kwargs)

    return call
