"""Parts of a configuration: functions of facts and of nothing that only one proxy has.

A part is a function with its arguments. Equal ones, of whatever proxy, are made once.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from pyconsul.mesh.envoy.inputs import Inputs, Plain


class Fragment(NamedTuple):
    """``make(facts, *args)`` returns resources."""

    make: Callable[..., list[Plain]]
    args: tuple[Any, ...] = ()


Parts = Callable[[Inputs], list[Fragment]]
