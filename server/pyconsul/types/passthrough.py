"""Requests for unsupported RPC methods, whose arguments are not interpreted.

A server rejects them, or forwards them unchanged to another datacenter.
"""

from __future__ import annotations

from typing import Any

import msgspec

from pyconsul.types.messages import QueryOptions


class PassthroughRequest(QueryOptions, frozen=True, kw_only=True):
    """The undecoded arguments of a call to an RPC method that pyconsul does not
    support.

    ``plain`` holds every argument under its field name in the RPC message.
    """

    plain: dict[str, Any] = msgspec.field(default_factory=dict[str, Any])
