"""The ``status`` subcommand, which reads a running tool's status page."""

from __future__ import annotations

import json
from collections.abc import Callable

from pyconsul_client.errors import TransportError
from pyconsul_client.oneshot import request
from pyconsul_client.options import Options
from pyconsul_support.runtime.addresses import split_address
from pyconsul_support.runtime.exits import FAILED, ToolError

FETCH_TIMEOUT_S = 5.0
"""Timeout in seconds for fetching a running instance's status."""


def fetch_status(address: str) -> object:
    """Fetch and decode ``/status`` from the tool that serves its status at ``address``.

    Raises ToolError (exit status 14) on failure.
    """
    options = Options()
    try:
        options.socket_path, options.host, options.port = split_address(address)
        code, _, body = request(
            "GET", "/status", options=options, timeout=FETCH_TIMEOUT_S
        )
        if code != 200:
            raise ValueError(f"unexpected HTTP status {code}")
        return json.loads(body)
    except (TransportError, ValueError) as error:
        reason = getattr(error.__cause__, "strerror", None) or str(error)
        raise ToolError(FAILED, f"{address}: {reason.lower()}") from error


def format_status[T](
    address: str,
    kind: type[T],
    overview: Callable[[T], str],
    tool: str,
    *,
    as_json: bool = False,
) -> str:
    """Return the output of the ``status`` subcommand for the instance at ``address``.

    ``overview`` formats the document, which has the type ``kind``. ``tool`` is the
    tool's name with its article. Raises ToolError (exit status 14) on failure.
    """
    document = fetch_status(address)
    return format_document(document, address, kind, overview, tool, as_json=as_json)


def format_document[T](
    document: object,
    address: str,
    kind: type[T],
    overview: Callable[[T], str],
    tool: str,
    *,
    as_json: bool = False,
) -> str:
    """Format a document that has been fetched, as ``format_status`` does."""
    import msgspec

    if as_json:
        return json.dumps(document, indent=2) + "\n"
    try:
        return overview(msgspec.convert(document, kind))
    except (msgspec.ValidationError, KeyError, TypeError) as error:
        raise ToolError(FAILED, f"{address}: not {tool}") from error
