"""Give each 0 and empty string the meaning that its key declares in the schema."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from pyconsul.config.key_types import ListOf, Obj, Scalar, Spec
from pyconsul.types.durations import HOUR, DurationError, parse_duration
from pyconsul_support.settings.meanings import LITERAL, NO_LIMIT, UNSET, is_zero

NEVER: Final = 1_000_000 * HOUR
"""The duration that stands for ``NO_LIMIT``, because durations are integers."""


def with_zero_meanings(value: Any, spec: Spec | None) -> Any:
    """Return the merged settings ``value``, without those that count as unset."""
    match spec:
        case Obj(fields):
            given = {k: with_zero_meanings(v, fields.get(k)) for k, v in value.items()}
            return {key: item for key, item in given.items() if item is not UNSET}
        case ListOf(Scalar() as scalar):
            items = (with_zero_meanings(item, scalar) for item in value)
            return [item for item in items if item is not UNSET]
        case Scalar() if spec.zero is not LITERAL and _is_zero(value, spec):
            return f"{NEVER // HOUR}h" if spec.zero is NO_LIMIT else spec.zero
        case _:
            return value


def _is_zero(value: Any, spec: Scalar) -> bool:
    if spec.unit != "duration":
        return is_zero(value)
    with suppress(DurationError):  # The builder reports it.
        return parse_duration(value) == 0
    return False
