"""click, loaded without what short commands do not use of it.

``inspect`` is for the help of functions and for pagers, ``uuid`` and ``datetime`` are
for two types of values, ``gettext`` is for messages: a quarter of the time of
``kv get``.
"""

from __future__ import annotations

import gc

from ._lazy import later

_collects = gc.isenabled()
gc.disable()  # Modules are no garbage, and it would look through them ten times.
try:
    with later(
        inspect="", uuid="UUID", datetime="datetime", gettext="gettext ngettext"
    ):
        import click as click
        from click.core import ParameterSource as ParameterSource
finally:
    if _collects:
        gc.enable()
