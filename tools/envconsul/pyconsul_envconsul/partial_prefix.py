"""Detect a prefix that ends within a key's name, such as ``svc/WEB_``.

HashiCorp's envconsul matches a prefix as a string. Here it matches whole path segments,
so such a prefix would start the child without its variables.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from pyconsul_client.errors import ClientError

from .fetch import target
from .sources import Prefix

if TYPE_CHECKING:
    from collections.abc import Iterable

    from .fetch import Blocking
    from .sources import Source


async def partial_prefix_error(sources: Iterable[Source], io: Blocking) -> str:
    """Return an error if a prefix has no keys, but its string matches some."""
    for source in sources:
        if not (isinstance(source, Prefix) and source.string_query):
            continue
        try:
            status, _, body = await io.get(target(source.string_query, stale=True))
            keys = set[str](json.loads(body) if status == 200 else ())
        except ClientError, ValueError, TypeError:
            continue  # A proxy or a policy can deny the listing of other keys.
        path = source.path
        if f"{path}/" not in keys and keys - {path}:
            return (
                f"prefix {path} has no keys, but other keys begin with that string; "
                "check the spelling, set -raw-prefix or raw = true to read them, or "
                f"write {path}/"
            )
    return ""
