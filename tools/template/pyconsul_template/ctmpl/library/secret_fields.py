"""Keep a function from turning a secret's missing field into a credential.

``urlquery`` or ``toJSON`` gives such a field a text that the check of the output cannot
recognize. Functions that test a value or supply a default are not affected.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from pyconsul_template.data.lookups import QueryTracker
from pyconsul_template.errors import SourceError

_MAKES_TEXT = re.compile(
    r"print(f|ln)?|html|js|urlquery|to\w*(JSON|YAML)\w*"
    r"|sprig_(s?quote|cat|toString|(to|mustTo)\w*Json)"
)


def rejecting_missing(
    name: str, call: Callable[..., Any], tracker: QueryTracker
) -> Callable[..., Any]:
    """Wrap the function ``name`` if it converts its arguments to text."""

    def checked(*args: Any) -> Any:
        is_missing = any(value is None for value in args)
        if is_missing and tracker.lacks_secret_field() and not tracker.is_incomplete():
            raise SourceError(
                f"{name} got a missing value, and a secret lacks a field that the "
                "template reads; add the field, or give it a default"
            )
        return call(*args)

    return checked if _MAKES_TEXT.fullmatch(name) else call
