"""Parsing of configured watches, with the same rules as ``pyconsul watch``.

``runner.py`` runs the resulting plans.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from pyconsul.types.errors import StartError
from pyconsul_client.errors import OptionsError
from pyconsul_client.watches.plans import WatchPlan, read_plans


def read_watches(
    watches: Iterable[Mapping[str, Any]], warnings: list[str]
) -> list[WatchPlan]:
    """Parse watch definitions into plans; raises ``StartError``."""
    try:
        return read_plans(watches, warnings)
    except OptionsError as error:
        raise StartError(str(error)) from None
