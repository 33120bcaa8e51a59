"""The watch loops that keep the data for Envoy configurations up to date.

Each loop watches one *input*, such as the CA roots or a leaf certificate.
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future
from collections.abc import Callable
from random import Random
from typing import Any

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.agent.mesh.leaf_certs import LeafCertCache, LeafDeniedError, LeafKey
from pyconsul.agent.xds.queries import InputQuery
from pyconsul.calls.watch import Watch
from pyconsul.entry_kinds import INVALID_KIND
from pyconsul.lib.operations import Operation
from pyconsul.mesh.envoy.inputs import (
    MESH_GATEWAY,
    InputDeniedError,
    InputKey,
    InputUnavailableError,
)
from pyconsul.types.durations import MINUTE
from pyconsul.types.errors import (
    AclNotFoundError,
    ConsulError,
    PermissionDeniedError,
    lacks_method,
)
from pyconsul.types.messages import ANY_PERMISSIONS, Caller
from pyconsul.types.peering.calls import lacks_peering
from pyconsul_client.backoff import Backoff
from pyconsul_support.outbound import host_ca_pem

_log = logging.getLogger("agent.envoy")
PAUSE_S = 0.05
"""Seconds to pause between blocking queries, so that rapid changes are batched."""
_DESTINATIONS = "Internal.IntentionUpstreamsDestination"
_IMPORTS = "Internal.PeeredUpstreams"
_PEERING: dict[str, Any] = {
    "Internal.ExportedPeeredServices": {},
    _IMPORTS: [],
    "Peering.List": [],
    "Peering.TrustBundles": [],
}
"""The results of the methods about peers in a cluster without peering."""
_WAIT = 10 * MINUTE
_POLL_S = 10.0
"""The maximum seconds between polls of RPCs that do not support blocking queries."""
_PERMISSION_POLL_S = 1.0
"""Seconds between checks that a token is still authorized for its proxy."""
_RETRY_S, _RETRY_MAX_S = 1.0, 20.0
"""The first and the maximum delay in seconds before a failed query is retried.

The maximum is low, because it delays new intentions and endpoints after an outage.
"""

_ROOTS_REFRESH_S = 3600.0

ALLOWED, DENIED, NOT_FOUND = "", "permission denied", "ACL not found"


Publish = Callable[[Any], None]
"""A function that stores a new value of one input."""


async def watch_system_roots(publish: Publish) -> None:
    """Publish the CA certificates that this host trusts, and read them again hourly."""
    while True:
        publish(await asyncio.to_thread(host_ca_pem))
        await asyncio.sleep(_ROOTS_REFRESH_S)


async def watch_query(
    publish: Publish,
    report_failure: Callable[[ConsulError], None],
    query: InputQuery,
    caller: Caller,
    random: Random,
) -> None:
    """Run an RPC query repeatedly and publish each result.

    Blocking queries are used if the RPC method supports them. Otherwise the method is
    polled.
    """

    reads = Operation(
        "proxy-data", "", f"method={query.method}", reveals="node service peering"
    )

    def failed(error: ConsulError) -> None:
        if query.method == "ConfigEntry.Get" and INVALID_KIND in str(error):
            # An old Consul server cannot have an entry of a kind that it lacks.
            publish(query.read(None))
        elif query.method == _DESTINATIONS and lacks_method(error):
            publish([])  # Older servers have no destinations.
        elif query.method in _PEERING and lacks_peering(error):
            publish(query.read(_PEERING[query.method]))
        elif query.method == _IMPORTS and isinstance(error, PermissionDeniedError):
            publish([])  # The proxy still serves its local traffic.
        else:
            reads.failed(error)
            report_failure(error)
            return
        reads.succeeded()

    watch = Watch(
        caller,
        query.method,
        replace(query.args, max_query_time=_WAIT, known_permissions=ANY_PERMISSIONS),
        on_error=failed,
        backoff=Backoff(_RETRY_S, _RETRY_MAX_S, random.random),
    )
    async for reply in watch:
        reads.succeeded()
        value = query.read(reply.value)
        if value is not None or not query.blocks:
            publish(value)
        if query.blocks:
            watch.pause(PAUSE_S)
        else:
            watch.poll(random.uniform(_POLL_S / 2, _POLL_S))


async def watch_leaf(
    publish: Publish, key: InputKey, leaves: LeafCertCache, datacenter: str
) -> None:
    """Publish a service's leaf certificate now and after each renewal."""
    leaf_key = LeafKey(
        key.name, datacenter, key.token, key.detail, key.name == MESH_GATEWAY
    )
    index, backoff = 0, Backoff(_RETRY_S, _RETRY_MAX_S)
    issuing = Operation(
        "proxy-certificate",
        "no certificate",
        f"service={key.name}",
        log=_log,
        reveals="node service",
    )
    while True:
        try:
            issued = await leaves.get(leaf_key, index, _WAIT)
        except ConsulError as error:
            # The cache serves through outages, so the last certificate is unusable.
            issuing.failed(error)
            is_denied = isinstance(error, LeafDeniedError)
            kind = InputDeniedError if is_denied else InputUnavailableError
            publish(kind(str(error)))
            index = 0
            await asyncio.sleep(backoff.next_delay())
        else:
            index = issued.modify_index
            backoff.reset()
            issuing.succeeded()
            publish(issued)


async def watch_permission(
    publish: Publish,
    key: InputKey,
    get_authorizer: Callable[[str], Authorizer | Future[Authorizer]],
) -> None:
    """Poll whether an Envoy's ACL token has ``service:write`` on the proxied service.

    ``key`` holds the token and the service name. Each result is published.
    """
    resolving = Operation(
        "proxy-token", "", f"service={key.name}", reveals="node service"
    )
    while True:
        try:
            resolved = get_authorizer(key.token)
            authorizer = await resolved if isinstance(resolved, Future) else resolved
        except AclNotFoundError:
            publish(NOT_FOUND)
        except PermissionDeniedError:
            publish(DENIED)
        except ConsulError as error:
            resolving.failed(error)
            await asyncio.sleep(_PERMISSION_POLL_S)
            continue
        else:
            publish(ALLOWED if authorizer.service_write(key.name) else DENIED)
        resolving.succeeded()
        await asyncio.sleep(_PERMISSION_POLL_S)
