"""The template function ``plugin``, which calls Python code or runs a program."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from pyconsul_support.limits import Limit
from pyconsul_support.platform.host import unbound_recursion
from pyconsul_template.ctmpl.values import printed
from pyconsul_template.data.modifications import copied
from pyconsul_template.errors import GoExecError
from pyconsul_template.side_effects import before_side_effect

PLUGIN_GROUP = "pyconsul_template.plugins"
PLUGIN_TIMEOUT_S = 30.0
PLUGIN_ERROR_BYTES = 1000
"""Number of trailing bytes of a plugin's stderr to include in an error."""
PLUGIN_BYTES_MAX = Limit(16 * 1024 * 1024, "template_plugin_bytes")
"""Bytes of output from a plugin; more output fails the render."""


def plugin(name: str, *args: Any) -> Any:
    """Return the result of a Python plugin or the output of a program.

    A plugin is an entry point in the group ``pyconsul_template.plugins``. A program
    runs without a shell, and whitespace around its output is stripped.
    """
    before_side_effect()
    if (own := _entry_point(name)) is not None:
        return own(*copied(args))
    texts = [text for arg in args if (text := printed(arg).strip())]
    from pyconsul_client.process import Tail, run_blocking

    output, errors = Tail(PLUGIN_BYTES_MAX), Tail(PLUGIN_ERROR_BYTES)
    outcome = run_blocking(
        [name, *texts], within=PLUGIN_TIMEOUT_S, output=output, errors=errors
    )
    if not outcome.ok:
        why = ": ".join(filter(None, (str(outcome), errors.text().strip())))
        raise GoExecError(f'exec "{name}": {why}')
    if PLUGIN_BYTES_MAX.is_below(output.total):
        raise GoExecError(f'exec "{name}": over {PLUGIN_BYTES_MAX} bytes')
    return output.data.decode("utf-8", "surrogateescape").strip()


@cache
def _entry_point(name: str) -> Callable[..., Any] | None:
    """Return the installed plugin with this name, or ``None``."""
    if "/" in name:
        return None
    from importlib.metadata import entry_points

    for entry in entry_points(group=PLUGIN_GROUP, name=name):
        unbound_recursion()  # A plugin's result can run its code at any later time.
        return entry.load()
    return None
