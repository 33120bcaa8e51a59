"""Handlers for ``/v1/operator/``: Raft, Autopilot, segments and replication."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
from msgspec.structs import replace

from pyconsul.acl.permissions import (
    OPERATOR_READ,
    OPERATOR_WRITE,
    requires,
)
from pyconsul.calls.watch import await_call
from pyconsul.doctor.lost_servers import dismiss, read_lost
from pyconsul.http.bodies.autopilot_state import state_dict
from pyconsul.http.bodies.decoding import (
    BOOL,
    DURATION,
    STRING,
    UINT,
    Shape,
    build,
    decode,
)
from pyconsul.http.bodies.encoding import (
    encode,
    json_response,
    pretty,
    wants_pretty,
)
from pyconsul.http.bodies.numbers import NumberError, parse_uint
from pyconsul.http.reads import (
    call,
    headerless_builder,
    read,
    read_options,
    write_options,
)
from pyconsul.http.routes.usage import usage
from pyconsul.http.routing import TEXT, HandlerResult, Request, Response, Routes
from pyconsul.lib.futures import then
from pyconsul.types.durations import SECOND, format_duration
from pyconsul.types.errors import BadRequestError
from pyconsul.types.gotime import time_text
from pyconsul.types.messages import (
    DCSpecificRequest,
    EmptyRequest,
    Reply,
    ServiceSpecificRequest,
)
from pyconsul.types.operator import (
    DEFAULT_AUTOPILOT,
    AutopilotConfig,
    AutopilotHealth,
    AutopilotSetConfigRequest,
    RaftRemovePeerRequest,
    RaftTransferLeaderRequest,
    ReplicationStatus,
    ServerHealth,
    autopilot_state,
)

_UNHEALTHY = 429
_CONFIG = Shape(
    {
        "CleanupDeadServers": BOOL,
        "LastContactThreshold": DURATION,
        "MaxTrailingLogs": UINT,
        "MinQuorum": UINT,
        "ServerStabilizationTime": DURATION,
        "RedundancyZoneTag": STRING,
        "DisableUpgradeMigration": BOOL,
        "UpgradeVersionTag": STRING,
        "CreateIndex": UINT,
        "ModifyIndex": UINT,
    },
    go_type="api.AutopilotConfiguration",
)
_DEFAULT_THRESHOLDS = {
    "LastContactThreshold": DEFAULT_AUTOPILOT.last_contact_threshold,
    "MaxTrailingLogs": DEFAULT_AUTOPILOT.max_trailing_logs,
    "ServerStabilizationTime": DEFAULT_AUTOPILOT.server_stabilization_time,
}
"""The values of omitted fields. Any other omitted field is zero."""


def add_routes(routes: Routes) -> None:
    """Add the operator routes."""
    routes.add("operator/raft/configuration", GET=raft_configuration, acl=OPERATOR_READ)
    """
    GET /v1/operator/raft/configuration
    Lists the servers in the Raft configuration. With `?stale`, it also works without a
    leader.
    Shared: consistency, dc
    Example: /v1/operator/raft/configuration
    """
    routes.add(
        "operator/raft/transfer-leader",
        POST=transfer_leader,
        PUT=transfer_leader,
        acl=OPERATOR_WRITE,
    )
    """
    POST /v1/operator/raft/transfer-leader
    Transfers leadership to another voter.
    ?id: The ID of the new leader. By default, the leader chooses one.
    Shared: dc
    Example: /v1/operator/raft/transfer-leader

    PUT /v1/operator/raft/transfer-leader
    Transfers leadership, as `POST` does.
    ?id: The ID of the new leader.
    Shared: dc
    Example: /v1/operator/raft/transfer-leader
    """
    routes.add("operator/raft/peer", DELETE=remove_peer, acl=OPERATOR_WRITE)
    """
    DELETE /v1/operator/raft/peer
    Removes a server from the Raft configuration. Set either `id` or `address`.
    ?id: The server's ID.
    ?address: The server's RPC address, as `IP:port`.
    Shared: dc
    Example: /v1/operator/raft/peer?id=$SERVER_ID
    """
    routes.add(
        "operator/autopilot/configuration",
        GET=autopilot_config,
        PUT=set_autopilot_config,
        acl=OPERATOR_READ,
        write_acl=OPERATOR_WRITE,
    )
    """
    GET /v1/operator/autopilot/configuration
    Returns the autopilot configuration.
    Shared: consistency, dc
    Example: /v1/operator/autopilot/configuration

    PUT /v1/operator/autopilot/configuration
    Replaces the autopilot configuration. The fields correspond to the
    [autopilot keys](reference/configuration-keys.md#autopilot). An omitted duration or
    `MaxTrailingLogs` gets its default, and other omitted fields are set to zero.
    ?cas: Writes only if the configuration's `ModifyIndex` equals this value.
    Shared: dc
    Body: _CONFIG
    Example: /v1/operator/autopilot/configuration {"CleanupDeadServers": true,
        "LastContactThreshold": "200ms", "MaxTrailingLogs": 250,
        "ServerStabilizationTime": "10s"}
    """
    routes.add("operator/autopilot/health", GET=server_health, acl=OPERATOR_READ)
    """
    GET /v1/operator/autopilot/health
    Returns the health of each server and the failure tolerance. The status is 429 if
    the cluster is unhealthy.
    Shared: dc
    Example: /v1/operator/autopilot/health
    """
    routes.add("operator/autopilot/state", GET=server_states, acl=OPERATOR_READ)
    """
    GET /v1/operator/autopilot/state
    Returns autopilot's state, including the leader, the voters and each
    server's state.
    Shared: dc
    Example: /v1/operator/autopilot/state
    """
    routes.add("operator/autopilot/lost-servers", GET=lost_servers, acl=OPERATOR_READ)
    """
    GET /v1/operator/autopilot/lost-servers
    Lists the [lost servers](how-to/operate/doctor.md#lost-servers), which failed, were
    removed and have not been replaced. This endpoint is a pyconsul extension.
    Shared: consistency, dc
    Example: /v1/operator/autopilot/lost-servers
    """
    routes.add(
        "operator/autopilot/lost-servers/", DELETE=dismiss_server, acl=OPERATOR_WRITE
    )
    """
    DELETE /v1/operator/autopilot/lost-servers/{name}
    Dismisses the lost server with this name or ID. The status is 404 if there is none.
    This endpoint is a pyconsul extension.
    Shared: dc
    Example: /v1/operator/autopilot/lost-servers/$LOST_SERVER
    """
    routes.add("operator/replication", GET=replication, acl=OPERATOR_READ)
    """
    GET /v1/operator/replication
    Returns the status of each type of replication from the primary datacenter. This
    endpoint is a pyconsul extension.
    Shared: dc
    Example: /v1/operator/replication
    """
    routes.add("operator/identities", GET=identities, acl=OPERATOR_READ)
    """
    GET /v1/operator/identities
    Lists the `RestoreID` of each live server in this datacenter and the federated ones.
    It omits servers that have no IDs or do not respond in two seconds. This endpoint
    is a pyconsul extension.
    Shared: dc
    Example: /v1/operator/identities
    """
    routes.add("operator/segment", GET=segments, acl=OPERATOR_READ)
    """
    GET /v1/operator/segment
    Lists the names of the network segments. The default segment's name is empty.
    Shared: dc
    Example: /v1/operator/segment
    """
    routes.add(
        "operator/usage",
        GET=usage,
        acl=requires("operator:read", filters="node:read service:read"),
    )
    """
    GET /v1/operator/usage
    Counts the nodes, services and service instances.
    ?global: Returns the counts of every datacenter. A request with `global` cannot be a
        blocking query.
    Shared: blocking, consistency, dc
    Example: /v1/operator/usage
    """


def _options(request: Request) -> dict[str, Any]:
    """Parse the request's read options, ignoring ``?index`` so that it never blocks."""
    options = read_options(request)
    options.pop("min_query_index", None)
    return options


def segments(request: Request) -> HandlerResult:
    """List the network segment names. The default segment's name is empty."""
    return call(request, "Operator.ListSegments", EmptyRequest(**_options(request)))


def raft_configuration(request: Request) -> HandlerResult:
    """Return the servers in the Raft configuration, without an index header."""
    args = EmptyRequest(**_options(request))
    return read(request, "Operator.RaftGetConfiguration", args, headerless_builder())


def remove_peer(request: Request) -> HandlerResult:
    """Remove a server from the Raft configuration, by id or address."""
    server_id, address = request.query.get("id"), request.query.get("address")
    if not server_id and not address:
        raise BadRequestError(
            "Must specify either ?id with the server's ID or ?address "
            "with IP:port of peer to remove"
        )
    if server_id and address:
        raise BadRequestError("Must specify only one of ?id or ?address")
    args = RaftRemovePeerRequest(
        id=server_id, address=address, **write_options(request)
    )
    kind = "ByID" if server_id else "ByAddress"
    return then(
        request.app.caller.call(f"Operator.RaftRemovePeer{kind}", args),
        lambda _: Response(),
    )


def transfer_leader(request: Request) -> HandlerResult:
    """Transfer leadership to the voter given by ``?id``, or to any other voter."""
    args = RaftTransferLeaderRequest(
        id=request.query.get("id"), **write_options(request)
    )
    return call(request, "Operator.TransferLeader", args, lambda ok: {"Success": ok})


# -- autopilot


def autopilot_config(request: Request) -> HandlerResult:
    """Return the Autopilot configuration, without an index header."""
    args = DCSpecificRequest(**_options(request))
    return read(
        request,
        "Operator.AutopilotGetConfiguration",
        args,
        headerless_builder(config_dict),
    )


def config_dict(config: AutopilotConfig) -> dict[str, Any]:
    """Return the Autopilot configuration's API representation."""
    return msgspec.to_builtins(config) | {
        "LastContactThreshold": format_duration(config.last_contact_threshold),
        "ServerStabilizationTime": format_duration(config.server_stabilization_time),
    }


def set_autopilot_config(request: Request) -> HandlerResult:
    """Replace the Autopilot configuration."""
    prefix = "Error parsing autopilot config: "
    given = decode(request.body, _CONFIG, prefix)
    config = build(_DEFAULT_THRESHOLDS | given, AutopilotConfig, prefix)
    cas = "cas" in request.query
    if cas:
        config = replace(config, modify_index=_cas(request.query.get("cas")))
    args = AutopilotSetConfigRequest(config=config, cas=cas, **write_options(request))
    return call(request, "Operator.AutopilotSetConfiguration", args, bool)


def _cas(text: str) -> int:
    try:
        return parse_uint(text)
    except NumberError as error:
        raise BadRequestError(f"Error parsing cas value: {error}") from None


def server_health(request: Request) -> HandlerResult:
    """Return Autopilot's server health report, with status 429 if it is unhealthy."""

    def respond(request: Request, reply: Reply, headers: bytes) -> Response:
        health: AutopilotHealth = reply.value
        value = {
            "Healthy": health.healthy,
            "FailureTolerance": health.failure_tolerance,
            "Servers": [_health_dict(server) for server in health.servers] or None,
        }
        if health.healthy:
            return json_response(request, value)
        body = encode(value)
        return Response(
            _UNHEALTHY, pretty(body) if wants_pretty(request) else body, TEXT
        )

    args = DCSpecificRequest(**_options(request))
    return read(request, "Operator.ServerHealth", args, respond)


def _health_dict(health: ServerHealth) -> dict[str, Any]:
    return {
        "ID": health.id,
        "Name": health.name,
        "Address": health.address,
        "SerfStatus": health.serf_text,
        "Version": health.version,
        "Leader": health.leader,
        "LastContact": format_duration(health.last_contact),
        "LastTerm": health.last_term,
        "LastIndex": health.last_index,
        "Healthy": health.healthy,
        "Voter": health.voter,
        "StableSince": time_text(
            (health.stable_since + SECOND // 2) // SECOND * SECOND
        ),
    }


def lost_servers(request: Request) -> HandlerResult:
    """Return the servers that failed, were removed and have not been replaced."""
    options = _options(request)

    async def respond() -> Response:
        servers = [
            {
                "ID": server.id,
                "Name": server.name,
                "Address": server.address,
                "FailedAt": time_text(server.failed_at * SECOND),
            }
            for server in await read_lost(request.app.caller, **options)
        ]
        return json_response(request, servers)

    return asyncio.get_running_loop().create_task(respond())


def dismiss_server(request: Request) -> HandlerResult:
    """Stop reporting a lost server."""
    dismissal = dismiss(request.app.caller, request.argument, **write_options(request))
    return then(asyncio.ensure_future(dismissal), lambda _: Response())


def identities(request: Request) -> HandlerResult:
    """Return the IDs that the live servers of all datacenters report."""
    return call(request, "Operator.ServerIdentities", EmptyRequest(**_options(request)))


def replication(request: Request) -> HandlerResult:
    """Return the status of replication from the primary datacenter."""

    def respond(request: Request, reply: Reply, headers: bytes) -> Response:
        status: ReplicationStatus = reply.value
        copies = [
            {
                "Name": copy.name,
                "UpToDate": copy.up_to_date,
                "Since": time_text(copy.since),
                "Index": copy.index,
                "Error": copy.error,
            }
            for copy in status.copies
        ]
        body = {"PrimaryDatacenter": status.primary_datacenter, "Copies": copies}
        return json_response(request, body)

    # Only the leader replicates, so only the leader knows the status.
    args = replace(EmptyRequest(**_options(request)), allow_stale=False)
    return read(request, "Operator.ReplicationStatus", args, respond)


def server_states(request: Request) -> HandlerResult:
    """Return the Autopilot state of all servers, keyed by server ID.

    Node metadata and read replica status come from the catalog.
    """
    options = _options(request)
    caller = request.app.caller

    async def both() -> Response:
        args = DCSpecificRequest(**options)
        health = await await_call(caller, "Operator.ServerHealth", args)
        query = ServiceSpecificRequest(service_name="consul", **options)
        rows = await await_call(caller, "Catalog.ServiceNodes", query)
        servers = [row.record for row in rows.value]
        state = autopilot_state(health.value, servers)
        return json_response(request, state_dict(state))

    return asyncio.get_running_loop().create_task(both())
