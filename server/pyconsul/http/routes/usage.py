"""Handler for ``/v1/operator/usage``: counts of nodes, services and instances.

The counts are computed from ``Internal.NodeDump``, so the endpoint also works with
Consul servers that have no usage RPC. It therefore counts only what the token can read.
If that is the whole catalog, a current server returns the counts instead of the dump.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

from msgspec.structs import replace

from pyconsul.calls.catalog_totals import usage_counts
from pyconsul.calls.watch import await_call
from pyconsul.http.bodies.encoding import json_response
from pyconsul.http.reads import meta_fields, read, read_options
from pyconsul.http.routing import HandlerResult, Request, Response, token_of
from pyconsul.lib.futures import then
from pyconsul.lib.timeslice import await_sliced, run_to_end
from pyconsul.types.messages import DCSpecificRequest, EmptyRequest, Reply


def usage(request: Request) -> HandlerResult:
    """Return one datacenter's usage counts, or every datacenter's with ``?global``."""
    options = read_options(request)
    options["only_counts"] = True
    if "global" not in request.query:
        name = options.get("datacenter") or request.app.options.datacenter
        args, respond = DCSpecificRequest(**options), partial(_usage_response, name)
        return then(
            _require_operator(request, args),
            lambda _: read(request, "Internal.NodeDump", args, respond),
        )
    return asyncio.get_running_loop().create_task(_global_usage(request, options))


def _require_operator(
    request: Request, args: DCSpecificRequest
) -> Reply | asyncio.Future[Reply]:
    """Make the target datacenter's servers check that the token has ``operator:read``.

    This reads the Autopilot configuration, which fails without that permission.
    """
    if not request.app.options.acl_enabled:
        return Reply(None)
    now = replace(args, min_query_index=0, only_counts=False)
    return request.app.caller.call("Operator.AutopilotGetConfiguration", now)


def _usage_response(
    name: str, request: Request, reply: Reply, headers: bytes
) -> Response:
    mode = "stale" if "stale" in request.query else "leader"
    return json_response(
        request,
        _body({name: run_to_end(usage_counts(reply.value))}, reply, mode),
        headers,
    )


async def _global_usage(request: Request, options: dict[str, Any]) -> Response:
    caller = request.app.caller
    options.pop("min_query_index", None)

    list_args = EmptyRequest(token=token_of(request))
    listed = await await_call(caller, "Catalog.ListDatacenters", list_args)
    names: list[str] = listed.value
    replies: list[Reply] = []
    for name in names:
        options["datacenter"] = name
        args = DCSpecificRequest(**options)
        if isinstance(checked := _require_operator(request, args), asyncio.Future):
            await checked
        replies.append(await await_call(caller, "Internal.NodeDump", args))
    by_datacenter = {
        name: await await_sliced(usage_counts(reply.value))
        for name, reply in zip(names, replies, strict=True)
    }
    mode = "stale" if "stale" in request.query else "leader"
    body = _body(by_datacenter, replies[0], mode)
    body["ResultsFilteredByACLs"] = any(reply.filtered for reply in replies)
    return json_response(request, body)


def _body(
    by_datacenter: dict[str, dict[str, Any]], reply: Reply, mode: str
) -> dict[str, Any]:
    return {
        "Usage": by_datacenter,
        **meta_fields(reply, mode),
        "ResultsFilteredByACLs": reply.filtered,
    }
