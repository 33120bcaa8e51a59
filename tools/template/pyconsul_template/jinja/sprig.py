"""Sprig's functions for Jinja2 templates, with the same names and results as in Go.

Only the functions that a template mentions are registered, to avoid the cost of 200
names. Each works as a function with sprig's argument order, and as a filter that passes
the value last: ``sprig_trunc(5, s)`` or ``s | sprig_trunc(5)``.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from jinja2 import Undefined

from pyconsul_template.data.pending import Pending
from pyconsul_template.functions.generated import GeneratedValues
from pyconsul_template.functions.grouping import HelperError

_NAME = re.compile(r"\bsprig_(\w+)")


def sprigs_in(text: str, generated: GeneratedValues) -> dict[str, Callable[..., Any]]:
    """Return the known sprig functions that a template's text mentions.

    ``generated`` caches the results of the random functions, so that they stay the same
    in later renders.
    """
    if "sprig_" not in text:
        return {}
    from pyconsul_template.ctmpl.sprig_all import TABLE

    names = {name for name in _NAME.findall(text) if name in TABLE}
    return {f"sprig_{name}": _adapted(name, generated) for name in sorted(names)}


def _adapted(name: str, generated: GeneratedValues) -> Callable[..., Any]:
    from pyconsul_template.ctmpl.calls import Function, checked_call
    from pyconsul_template.ctmpl.sprig_all import GENERATORS, TABLE
    from pyconsul_template.errors import GoExecError

    apply, kinds = TABLE[name]
    if name in GENERATORS:
        apply = generated.stable(name, apply)
    function = Function(f"sprig_{name}", apply, kinds)
    calls: dict[int, Callable[..., Any]] = {}

    def call(*args: Any) -> Any:
        for value in args:
            if type(value) is Pending:
                return value
        count = len(args)
        if count not in calls:
            if wrong := function.arity_error(function.name, count):
                raise HelperError(wrong)
            calls[count] = checked_call(function, count)
        # Go has no undefined value, so pass nil.
        plain = (None if isinstance(value, Undefined) else value for value in args)
        try:
            return calls[count](*plain)
        except GoExecError as error:
            text = str(error)
            if function.name not in text:
                text = f"{function.name}: {text}"
            raise HelperError(text) from error

    return call
