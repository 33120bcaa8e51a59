"""Import click while deferring the modules that short commands do not use.

click needs ``inspect`` for function help and pagers, ``uuid`` and ``datetime`` for two
parameter types, and ``gettext`` for messages. Importing them would take a quarter of
the run time of ``kv get``.
"""

from __future__ import annotations

import gc

from ._lazy import later

_gc_was_enabled = gc.isenabled()
gc.disable()  # Imports create no garbage, but would trigger about ten collections.
try:
    with later(
        inspect="", uuid="UUID", datetime="datetime", gettext="gettext ngettext"
    ):
        import click as click
        from click.core import ParameterSource as ParameterSource
finally:
    if _gc_was_enabled:
        gc.enable()
