"""The table of public gRPC methods, and their handlers."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from pyconsul.acl.denials import identify_token
from pyconsul.acl.permissions import BY_INSTANCE, Permission, authenticated
from pyconsul.acl.resolver import is_anonymous
from pyconsul.agent.dataplane import messages
from pyconsul.agent.dataplane.backend import Backend
from pyconsul.agent.dataplane.tokens import wait_for_change
from pyconsul.calls.methods import rpc_acl
from pyconsul.calls.token_cell import token_cells
from pyconsul.calls.watch import Watch, await_call
from pyconsul.lib import protobuf
from pyconsul.lib.grpc import Status
from pyconsul.net.rpc.errors import RpcConnectionError
from pyconsul.net.rpc.streaming.grpc_server import StatusError
from pyconsul.types import errors
from pyconsul.types.acl import ACLLoginParams, ACLLoginRequest, ACLLogoutRequest
from pyconsul.types.errors import ConsulError, PermissionDeniedError, is_acl_not_found
from pyconsul.types.intentions import NAMESPACE
from pyconsul.types.internal import CatalogProxy, CatalogProxyRequest
from pyconsul.types.mesh import CARoots, CASignRequest
from pyconsul.types.messages import DCSpecificRequest
from pyconsul_support.redaction import SecretStr, hide_secrets

_ANY_TOKEN = authenticated("any valid token")
_NO_TOKEN = (
    "An ACL token must be provided (via the `x-consul-token` metadata field) to call "
    "this endpoint"
)
_STATUSES: dict[type[ConsulError], Status] = {
    PermissionDeniedError: Status.PERMISSION_DENIED,
    errors.AclDisabledError: Status.FAILED_PRECONDITION,
    errors.BadRequestError: Status.INVALID_ARGUMENT,
    errors.ConnectDisabledError: Status.FAILED_PRECONDITION,
    errors.NoLeaderError: Status.UNAVAILABLE,
    errors.NoPathToDatacenterError: Status.UNAVAILABLE,
    errors.TooLargeError: Status.INVALID_ARGUMENT,
    errors.TooManyRequestsError: Status.RESOURCE_EXHAUSTED,
    errors.TryLaterError: Status.UNAVAILABLE,
    RpcConnectionError: Status.UNAVAILABLE,
}


@hide_secrets
class Context(NamedTuple):
    """One call of a public gRPC method."""

    backend: Backend
    token: SecretStr
    send: Callable[[bytes], None]


class Method(NamedTuple):
    """A public gRPC method."""

    request: type[Struct]
    handler: Callable[[Context, Any], Coroutine[Any, Any, None]]
    permission: Permission
    error_status: Status = Status.INTERNAL
    """The status of an error that has no class of its own."""

    async def serve(self, context: Context, request: Struct) -> None:
        """Check the token and run the handler; raises ``StatusError``."""
        try:
            if self.permission is _ANY_TOKEN and context.backend.acls:
                await _while_token_is_valid(context, self.handler, request)
            else:
                await self.handler(context, request)
        except ConsulError as error:
            raise StatusError(self._status_of(error), str(error)) from None

    def _status_of(self, error: ConsulError) -> Status:
        if _is_unknown_token(error):
            return Status.UNAUTHENTICATED
        known = (_STATUSES[kind] for kind in type(error).__mro__ if kind in _STATUSES)
        return next(known, self.error_status)


def _is_unknown_token(error: ConsulError) -> bool:
    return isinstance(error, PermissionDeniedError) and is_acl_not_found(error)


async def _while_token_is_valid(
    context: Context,
    handler: Callable[[Context, Any], Coroutine[Any, Any, None]],
    request: Struct,
) -> None:
    """Run a handler, and end it with an error if the token is deleted or expires."""
    if is_anonymous(context.token):
        raise StatusError(Status.UNAUTHENTICATED, _NO_TOKEN)
    resolver = context.backend.resolver
    await token_cells(resolver, context.token)

    async def check() -> None:
        while True:
            await wait_for_change(await token_cells(resolver, context.token))

    tasks = [asyncio.create_task(work) for work in (check(), handler(context, request))]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.gather(*done)
    finally:
        for task in tasks:
            task.cancel()


def _check_default(request: messages.BootstrapRequest | messages.LoginRequest) -> None:
    for field in ("namespace", "partition"):
        if getattr(request, field) not in ("", NAMESPACE):
            text = f'{field} must be empty or "default": {field}s are not supported'
            raise StatusError(Status.INVALID_ARGUMENT, text)


async def _watch_servers(
    context: Context, request: messages.WatchServersRequest
) -> None:
    servers, sent = context.backend.servers, None
    while True:
        listed = servers.listed(wan=bool(request.wan))
        if listed != sent:
            sent = listed
            context.send(messages.servers_response(random.sample(listed, len(listed))))
        await wait_for_change((servers.version,))


async def _features(context: Context, request: messages.Empty) -> None:
    context.send(messages.features_response())


async def _bootstrap(context: Context, request: messages.BootstrapRequest) -> None:
    _check_default(request)
    backend = context.backend
    args = CatalogProxyRequest(
        node=request.node_name,
        node_id=request.node_id,
        service_id=request.proxy_id or request.service_id,
        token=context.token,
    )
    # A stale read needs no leader, but might not have a new registration yet.
    for allow_stale in (True, False):
        args = replace(args, allow_stale=allow_stale)
        reply = await await_call(backend, "Internal.CatalogProxy", args)
        proxy: CatalogProxy = reply.value
        if (service := proxy.service) is not None:
            datacenter = backend.datacenter
            context.send(messages.bootstrap_response(service, proxy.node, datacenter))
            return
        if not allow_stale:
            text = "Service not found" if proxy.has_node else "node not found"
            raise StatusError(Status.NOT_FOUND, text)


async def _login(context: Context, request: messages.LoginRequest) -> None:
    _check_default(request)
    auth = ACLLoginParams(
        auth_method=request.auth_method,
        bearer_token=request.bearer_token,
        meta=request.meta,
    )
    args = ACLLoginRequest(auth=auth, datacenter=request.datacenter)
    try:
        reply = await await_call(context.backend, "ACL.Login", args)
    except PermissionDeniedError as error:
        if not _is_unknown_token(error):
            raise
        text = f'auth method "{request.auth_method[:256]}" not found'
        raise StatusError(Status.INVALID_ARGUMENT, text) from None
    context.send(messages.login_response(reply.value))


async def _logout(context: Context, request: messages.LogoutRequest) -> None:
    if not request.token:
        raise StatusError(Status.INVALID_ARGUMENT, "token is required")
    args = ACLLogoutRequest(token=request.token, datacenter=request.datacenter)
    try:
        await await_call(context.backend, "ACL.Logout", args)
    except PermissionDeniedError as error:
        if not _is_unknown_token(error):  # A repeated logout succeeds.
            raise
    context.send(b"")


async def _query_dns(context: Context, request: messages.DnsRequest) -> None:
    if request.protocol not in (messages.DNS_TCP, messages.DNS_UDP):
        text = "error protocol type not set: PROTOCOL_UNSET_UNSPECIFIED"
        raise StatusError(Status.INVALID_ARGUMENT, text)
    backend = context.backend
    await token_cells(backend.resolver, context.token)  # It rejects an unknown token.
    is_tcp = request.protocol == messages.DNS_TCP
    reply = await backend.dns.respond(request.message, context.token, tcp=is_tcp)
    context.send(protobuf.message(1, reply))


async def _watch_roots(context: Context, request: messages.Empty) -> None:
    args, sent = DCSpecificRequest(allow_stale=True), None
    async for reply in Watch(context.backend, "ConnectCA.Roots", args):
        roots: CARoots = reply.value
        if roots.roots and roots != sent:
            sent = roots
            context.send(messages.roots_response(roots))


async def _sign(context: Context, request: messages.SignRequest) -> None:
    if not request.csr:
        raise StatusError(Status.INVALID_ARGUMENT, "CSR is required")
    args = CASignRequest(csr=request.csr, token=context.token)
    try:
        reply = await await_call(context.backend, "ConnectCA.Sign", args)
    except PermissionDeniedError as error:
        text = identify_token(str(error), context.backend.resolver, context.token)
        raise PermissionDeniedError(text) from None
    context.send(protobuf.text(2, reply.value.cert_pem))


PREFIX = "/hashicorp.consul."
METHODS = {
    "acl.ACLService/Login": Method(
        messages.LoginRequest, _login, rpc_acl("ACL.Login"), Status.UNAUTHENTICATED
    ),
    "acl.ACLService/Logout": Method(
        messages.LogoutRequest, _logout, rpc_acl("ACL.Logout")
    ),
    "connectca.ConnectCAService/Sign": Method(
        messages.SignRequest, _sign, rpc_acl("ConnectCA.Sign"), Status.INVALID_ARGUMENT
    ),
    "connectca.ConnectCAService/WatchRoots": Method(
        messages.Empty, _watch_roots, _ANY_TOKEN
    ),
    "dataplane.DataplaneService/GetEnvoyBootstrapParams": Method(
        messages.BootstrapRequest, _bootstrap, rpc_acl("Internal.CatalogProxy")
    ),
    "dataplane.DataplaneService/GetSupportedDataplaneFeatures": Method(
        messages.Empty, _features, _ANY_TOKEN
    ),
    "dns.DNSService/Query": Method(messages.DnsRequest, _query_dns, BY_INSTANCE),
    "serverdiscovery.ServerDiscoveryService/WatchServers": Method(
        messages.WatchServersRequest, _watch_servers, _ANY_TOKEN
    ),
}
"""The public gRPC methods, by the part of the path that follows ``PREFIX``."""
