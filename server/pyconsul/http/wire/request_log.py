"""The debug log of HTTP requests."""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Any

from pyconsul.http.app import HttpApp
from pyconsul.http.audit import redaction
from pyconsul.http.routing import Request, token_of
from pyconsul_support.formats.host_port import join_host_port
from pyconsul_support.system.listen import peer_address

_log = logging.getLogger(__name__)


def log_request(
    request: Request, status: int, transport: asyncio.BaseTransport, began: float
) -> None:
    """Log a request that arrived at the ``perf_counter`` time ``began``."""
    latency_ms = (time.perf_counter() - began) * 1000
    route = request.route
    token = (route.find_token(request) if route else "") or token_of(request)
    # A client agent cannot tell a secret ID from another UUID.
    url = redaction.endpoint(request, token, lambda _: True)
    if route is None or not route.v1:
        url = url.partition("?")[0]  # The UI's queries include single sign-on codes.
    _log.debug(
        "Request finished: method=%s url=%s from=%s status=%d latency=%.3fms",
        request.method[:32],
        url,
        _client(transport) or request.remote or "@",
        status,
        latency_ms,
    )


def log_cache_hit(
    app: HttpApp, raw: bytes, status: int, transport: asyncio.BaseTransport
) -> None:
    """Log a GET request that the response cache served without parsing it."""
    first, *lines = raw.strip().splitlines()
    fields = (line.partition(b":") for line in reversed(lines))
    headers = {name.lower(): value.strip() for name, _, value in fields}
    request = app.open("GET", first.split()[1], headers)
    log_request(request, status, transport, time.perf_counter())


def _client(transport: asyncio.BaseTransport) -> str:
    peer: Any = transport.get_extra_info("peername")
    if not peer or isinstance(peer, str | bytes):
        return ""
    return join_host_port(peer_address(peer), peer[1])
