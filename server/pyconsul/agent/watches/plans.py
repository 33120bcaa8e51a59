"""Parsing of configured watches, with the same rules as ``pyconsul watch``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from pyconsul.types.errors import StartError
from pyconsul_client.errors import OptionsError
from pyconsul_toolkit.watches.plans import WatchPlan, read_plans


def read_watches(
    watches: Iterable[Mapping[str, Any]], warnings: list[str]
) -> list[WatchPlan]:
    """Parse the watch definitions in the agent configuration into ``WatchPlan``
    objects.

    Raises ``StartError`` if a definition is invalid.
    """
    try:
        return read_plans(watches, warnings)
    except OptionsError as error:
        raise StartError(str(error)) from None
