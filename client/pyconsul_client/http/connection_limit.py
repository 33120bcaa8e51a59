"""Compute how many HTTP/1.1 connections one client's blocking queries can occupy.

A client that needs more than 80 connections reads the agent's limit, or assumes 200. It
leaves 20 connections to others, but always takes at least 40 % of the limit. While
views poll, it reads the limit again after 15 s, and then at doubling intervals of up to
an hour.
"""

from __future__ import annotations

import sys

import msgspec

from pyconsul_support.platform.host import open_files_limit

from .responses import Response

AGENT_DEFAULT = 200
"""The default of ``limits.http_max_conns_per_client``."""
HEADROOM = 20
"""The connections that blocking queries leave for short requests and other programs."""
MODEST = 80
"""The connections that a client uses before it reads the agent's limit.

Consul counts a closed connection until its blocking query ends. With this many, a
program can restart while its old connections are still counted.
"""
CROWDED_WAIT_S = 10.0
"""The longest blocking query of a client that uses much of the agent's limit.

It bounds how long the connections of an exited program count toward the limit.
"""


class _DebugConfig(msgspec.Struct):
    limit: int = msgspec.field(name="HTTPMaxConnsPerClient")


class _AgentSelf(msgspec.Struct):
    config: _DebugConfig = msgspec.field(name="DebugConfig")


def agent_limit(response: Response) -> int | None:
    """Return the agent's limit of HTTP connections per client, where 0 means no limit.

    ``response`` is the response to ``GET /v1/agent/self``. Return ``None`` if it does
    not contain the limit.
    """
    try:
        return msgspec.json.decode(response.body, type=_AgentSelf).config.limit
    except msgspec.MsgspecError:
        return None


def share_of(limit: int | None) -> int:
    """Return how many HTTP connections this client may use for blocking queries.

    ``limit`` is the agent's limit of connections per client. Pass ``None`` to assume
    the agent's default limit, or 0 if there is no limit. Some connections are kept free
    for other requests.
    """
    if limit is None:
        limit = AGENT_DEFAULT
    return max(limit - HEADROOM, limit * 2 // 5, 1) if limit > 0 else sys.maxsize


def allowed_by_open_files() -> int:
    """Return how many connections the open-file limit allows for blocking queries."""
    if not (files := open_files_limit()):
        return sys.maxsize
    return max(1, files - max(files // 4, 32))
