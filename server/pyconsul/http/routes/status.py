"""Handlers for ``/v1/status/``, which need no token and return no index headers.

The common read parameters are validated, but ``leader`` and ``peers`` use only ``?dc``.
"""

from __future__ import annotations

from pyconsul.calls.methods import rpc_acl
from pyconsul.http.reads import (
    call,
    checked_write_options,
    read_options,
)
from pyconsul.http.routing import HandlerResult, Request, Routes
from pyconsul.types.messages import EmptyRequest
from pyconsul.types.operator import DatacenterIdentity


def add_routes(routes: Routes) -> None:
    """Add the status routes."""
    routes.add("status/leader", GET=leader, acl=rpc_acl("Status.Leader"))
    """
    GET /v1/status/leader
    Returns the leader's RPC address, or an empty string if there is no leader.
    Shared: dc
    Example: /v1/status/leader
    """
    routes.add("status/peers", GET=peers, acl=rpc_acl("Status.Peers"))
    """
    GET /v1/status/peers
    Lists the RPC addresses of the Raft peers.
    Shared: dc
    Example: /v1/status/peers
    """
    routes.add("status/identity", GET=identity, acl=rpc_acl("Status.Identity"))
    """
    GET /v1/status/identity
    Returns the `DatacenterID`, which snapshots keep, and the `RestoreID`, which is
    empty at first and changes with each snapshot restore. `FromScratch` is true for a
    cluster that started empty and has never restored or replicated data. In a secondary
    datacenter, `Primary` is the `NAME/ID` from which it last replicated, and
    `PausedFor` is the new primary's ID during a pause. This endpoint is a pyconsul
    extension.
    Shared: consistency, dc
    Example: /v1/status/identity
    """


def _call(request: Request, method: str) -> HandlerResult:
    args = EmptyRequest(datacenter=checked_write_options(request)["datacenter"])
    return call(request, method, args)


def leader(request: Request) -> HandlerResult:
    """Return the leader's RPC address, or an empty string if there is no leader."""
    return _call(request, "Status.Leader")


def identity(request: Request) -> HandlerResult:
    """Return the datacenter ID and the restore ID."""

    def convert(found: DatacenterIdentity) -> dict[str, object]:
        return {
            "DatacenterID": found.datacenter_id,
            "RestoreID": found.restore_id,
            "FromScratch": found.is_from_scratch,
            "Primary": found.primary,
            "PausedFor": found.paused_for,
        }

    args = EmptyRequest(**read_options(request))
    return call(request, "Status.Identity", args, convert)


def peers(request: Request) -> HandlerResult:
    """Return the addresses of the Raft peers."""
    return _call(request, "Status.Peers")
