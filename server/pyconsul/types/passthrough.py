"""Methods of features that are off, whose arguments nobody here looks into.

They are refused, or passed on as they came to a datacenter that has them.
"""

from __future__ import annotations

from typing import Any

import msgspec

from pyconsul.types.messages import QueryOptions


class PassthroughRequest(QueryOptions, frozen=True, kw_only=True):
    """Arguments as they came: ``plain`` has every field, by wire name."""

    plain: dict[str, Any] = msgspec.field(default_factory=dict[str, Any])


ACL_READS = frozenset(("ACL.GetPolicy",))
ACL_WRITES = frozenset(("ACL.Bootstrap",))
PASSED = ACL_READS | ACL_WRITES
"""All of them."""
