"""Change single settings in generated files, and keep the operator's other edits."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable

_RETRY_JOIN = re.compile(rb'^[ \t]*retry_join\s*=\s*\[((?:\s*"[^"\n]*"\s*,?)*)', re.M)
_BOOTSTRAPS_ALONE = re.compile(rb'^[ \t]*bootstrap_expect\s*=\s*(?:1\b|"1")', re.M)


def with_join_addresses(config: bytes, addresses: Iterable[str]) -> bytes | None:
    """Add the missing addresses to ``retry_join``; return ``None`` if it is absent."""
    if (found := _RETRY_JOIN.search(config)) is None:
        return None
    listed = found[1].rstrip()
    quoted = (json.dumps(address).encode() for address in addresses)
    missing = [address for address in quoted if address not in listed]
    form = b", %s" if listed.endswith(b'"') else b" %s,"
    end = found.start(1) + len(listed)
    return config[:end] + b"".join(form % one for one in missing) + config[end:]


def without_bootstrap(config: bytes) -> bytes:
    """Remove ``bootstrap_expect = 1``, with which an empty server elects itself."""
    return _BOOTSTRAPS_ALONE.sub(b"", config)
