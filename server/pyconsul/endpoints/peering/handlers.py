"""The ``Peering`` RPC methods. Error texts are Consul's where it has the same error."""

from __future__ import annotations

import asyncio
import logging
import time
import uuid
from asyncio import Future
from collections.abc import Coroutine
from typing import Any, Protocol

from msgspec import Struct
from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.mesh_enabled import is_mesh_enabled
from pyconsul.endpoints.peering import exports
from pyconsul.endpoints.peering.exchange import INVALID_SECRET, exchange_secret
from pyconsul.endpoints.peering.importer import check_trust_domain
from pyconsul.endpoints.peering.manager import PeeringManager, is_secret
from pyconsul.endpoints.peering.peer import dial_addresses
from pyconsul.lib.futures import shield, then
from pyconsul.peering import tokens
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.catalog import metadata_problem
from pyconsul.state.tables.peerings import (
    PEERING_SECRETS,
    PEERINGS,
    TRUST_BUNDLES,
    encode_command,
)
from pyconsul.types.catalog_keys import Scope
from pyconsul.types.errors import CommandError, ConsulError, PermissionDeniedError
from pyconsul.types.gotime import Time
from pyconsul.types.messages import Reply
from pyconsul.types.peering.calls import (
    ALL_PEERS,
    DISABLED,
    Consumers,
    EstablishRequest,
    ExchangeSecretRequest,
    GenerateTokenRequest,
    ImportedService,
    PeeringDeleteRequest,
    PeeringQuery,
    ResolvedExport,
    TrustBundlesQuery,
)
from pyconsul.types.peering.commands import PeeringWrite, SecretExchange, SecretsWrite
from pyconsul.types.peering.records import (
    Peering,
    PeeringState,
    RemoteInfo,
    Secret,
    TrustBundle,
)
from pyconsul_support.formats.host_port import join_host_port

_log = logging.getLogger("server.peering")


class PeeringContext(Context, Protocol):
    """A server context with the leader's peering streams."""

    peering: PeeringManager


def _check_request(server: Context, partition: str, is_allowed: bool) -> None:
    if not server.options.peering_enabled:
        raise ConsulError(DISABLED)
    if partition not in ("", "default"):
        raise ConsulError("Admin partitions are not supported")
    if not is_allowed:
        raise PermissionDeniedError


def _check_creation(
    server: Context, args: GenerateTokenRequest | EstablishRequest, authz: Authorizer
) -> None:
    _check_request(server, args.partition, authz.peering_write())
    tokens.check_peer_name(args.peer_name)
    if problem := metadata_problem(args.meta or {}):
        raise ConsulError(f"meta tags failed validation: {problem}")
    server.older_servers.check_peering()


def _start(server: PeeringContext, work: Coroutine[Any, Any, Any]) -> Future[Reply]:
    """Run a write of several steps, which completes even if the caller disconnects."""
    return then(shield(server.peering.requests.start(work)), Reply)


async def _propose(server: Context, command: Struct) -> None:
    await server.log.propose(encode_command(command))


def _existing(server: Context, name: str, *, is_dialer: bool) -> Peering | None:
    """Return the peering that a token renews; raise if it cannot have this role."""
    peering = server.state.table(PEERINGS).find(name)
    if peering is None:
        return None
    if peering.deleted_at:
        reason = "it is being deleted; try again"
    elif peering.is_dialer == is_dialer:
        return peering
    elif is_dialer:
        reason = "there is an existing peering expecting to be dialed"
    else:
        reason = "there is already an established peering"
    raise ConsulError(f'cannot create peering with name: "{name}"; {reason}')


# -- the acceptor


def generate_token(
    server: PeeringContext, args: GenerateTokenRequest, authz: Authorizer
) -> Future[Reply]:
    """``Peering.GenerateToken``: create or renew a peering, and return its token."""
    _check_creation(server, args, authz)
    tokens.check_addresses(args.server_external_addresses or [])
    options = server.options
    if not is_mesh_enabled(server):
        raise ConsulError(
            "connect.enabled must be set to true in the server's configuration when "
            "generating peering tokens"
        )
    if options.grpc_tls_port <= 0:
        raise ConsulError(
            "TLS for gRPC must be enabled when generating peering tokens: set "
            "ports.grpc_tls on the servers, or run pyconsul secure-init -grpc-tls"
        )
    bundle: TrustBundle | None = exports.local_trust_bundle(server.state).value
    if bundle is None:
        raise ConsulError("CA has not finished initializing")
    gateways = exports.gateway_addresses(server.state, wan=True).value
    if gateways == [] and not args.server_external_addresses:
        raise ConsulError(
            "servers are configured to PeerThroughMeshGateways, but no mesh gateway "
            "instances are registered"
        )
    if options.grpc_tls_is_local and not args.server_external_addresses:
        _log.warning(
            "ports.grpc_tls listens only on loopback, where peers on other hosts "
            "cannot reach it: set addresses.grpc_tls"
        )
    own_address = join_host_port(options.address, options.grpc_tls_port)
    token = tokens.Token(
        ca=bundle.root_pems,
        manual_server_addresses=args.server_external_addresses or None,
        server_addresses=exports.server_addresses(server).value or [own_address],
        server_name=tokens.server_name(options.datacenter, bundle.trust_domain),
        establishment_secret=str(uuid.uuid4()),
        remote=RemoteInfo(datacenter=options.datacenter),
    )
    return _start(server, _store_token(server, args, token))


async def _store_token(
    server: PeeringContext, args: GenerateTokenRequest, token: tokens.Token
) -> str:
    async with server.peering.lock:
        peering = _existing(server, args.peer_name, is_dialer=False) or Peering(
            id=str(uuid.uuid4()), name=args.peer_name, meta=args.meta or None
        )
        secrets = SecretsWrite(
            peering_id=peering.id, generate=Secret(secret=token.establishment_secret)
        )
        peering = replace(peering, state=PeeringState.PENDING)
        await _propose(server, PeeringWrite(peering=peering, secrets=secrets))
    return tokens.encode_token(replace(token, peer_id=peering.id))


def exchange(
    server: PeeringContext, args: ExchangeSecretRequest, authz: Authorizer
) -> Future[Reply]:
    """``Peering.ExchangeSecret``: consume a token's secret, return a stream secret."""
    _check_request(server, "", True)
    return _start(server, _exchange(server, args))


async def _exchange(server: Context, args: ExchangeSecretRequest) -> str:
    secrets = server.state.table(PEERING_SECRETS).find(args.peer_id)
    stored = (secrets and secrets.establishment) or Secret()
    if not is_secret(args.establishment_secret, stored.secret):
        raise PermissionDeniedError(INVALID_SECRET)
    change = SecretExchange(establishment=stored.secret, pending=str(uuid.uuid4()))
    try:
        await _propose(server, SecretsWrite(peering_id=args.peer_id, exchange=change))
    except CommandError:  # A concurrent call has used the secret.
        raise PermissionDeniedError(INVALID_SECRET) from None
    return change.pending


# -- the dialer


def establish(
    server: PeeringContext, args: EstablishRequest, authz: Authorizer
) -> Future[Reply]:
    """``Peering.Establish``: redeem another cluster's token."""
    _check_creation(server, args, authz)
    return _start(server, _establish(server, args))


async def _establish(server: PeeringContext, args: EstablishRequest) -> bool:
    # The first token imports the certificate library, which is slow.
    token = await asyncio.to_thread(tokens.decode_token, args.peering_token)
    name, domain = args.peer_name, tokens.trust_domain_of(token.server_name)
    own: TrustBundle | None = exports.local_trust_bundle(server.state).value
    # Unrelated clusters can have the same ``cluster_id``. As in Consul, they can peer,
    # but they reject each other's trust bundles, so they get no mesh traffic.
    has_own_domain = own is not None and domain == own.trust_domain
    own_roots = {pem.strip() for pem in (own and own.root_pems) or ()}
    if has_own_domain and (
        token.server_name == tokens.server_name(server.options.datacenter, domain)
        or not own_roots.isdisjoint(pem.strip() for pem in token.ca or ())
    ):
        raise ConsulError(
            "cannot create a peering within the same cluster or WAN federation"
        )

    def with_token(peering: Peering, state: PeeringState) -> Peering:
        return replace(
            peering,
            state=state,
            meta=args.meta or peering.meta,
            peer_id=token.peer_id,
            peer_ca_pems=token.ca,
            peer_server_name=token.server_name,
            peer_server_addresses=token.server_addresses,
            manual_server_addresses=token.manual_server_addresses,
            remote=token.remote,
        )

    async with server.peering.lock:
        stored = _existing(server, name, is_dialer=True)
        if not has_own_domain:
            check_trust_domain(server, domain, name)
        peering = stored or Peering(id=str(uuid.uuid4()), name=name)
        peering = with_token(peering, PeeringState.PENDING)
        if stored is None:  # A working peering changes only if the token is valid.
            await _propose(server, PeeringWrite(peering=peering))
    addresses = dial_addresses(server, peering)
    secret = await exchange_secret(
        server.peering.dial, addresses, peering, token.establishment_secret
    )
    async with server.peering.lock:
        stored = _existing(server, name, is_dialer=True)
        if stored is None or stored.id != peering.id:
            raise ConsulError(f'the peering "{name}" was deleted')
        secrets = SecretsWrite(peering_id=stored.id, establish=Secret(secret=secret))
        peering = with_token(stored, PeeringState.ESTABLISHING)
        await _propose(server, PeeringWrite(peering=peering, secrets=secrets))
    return True


# -- both roles


def delete(
    server: PeeringContext, args: PeeringDeleteRequest, authz: Authorizer
) -> Future[Reply]:
    """``Peering.Delete``: mark a peering for deletion, if it exists."""
    _check_request(server, args.partition, authz.peering_write())
    return _start(server, _delete(server, args.name.lower()))


async def _delete(server: PeeringContext, key: str) -> bool:
    async with server.peering.lock:
        peering = server.state.table(PEERINGS).find(key)
        if peering is not None and not peering.deleted_at:
            peering = replace(
                peering, state=PeeringState.DELETING, deleted_at=Time(time.time_ns())
            )
            await _propose(server, PeeringWrite(peering=peering))
    return True


def list_peerings(
    server: PeeringContext, args: PeeringQuery, authz: Authorizer
) -> Read:
    """``Peering.List``: return all peerings, or a list with only the named one."""
    _check_request(server, args.partition, authz.peering_read())
    read, key = server.state.table(PEERINGS).list(), args.name.lower()
    read.value = [
        server.peering.describe(peering)
        for peering in read.value
        if key in ("", peering.name.lower())
    ]
    read.cacheable = False  # The state of a stream has no index.
    return read


def trust_bundle(server: Context, args: PeeringQuery, authz: Authorizer) -> Read:
    """``Peering.TrustBundle``: return a list with a peer's trust bundle, if stored."""
    _check_request(server, args.partition, authz.can_write_any("service"))
    read = server.state.table(TRUST_BUNDLES).get(args.name.lower())
    read.value = [read.value] if read.value else []
    return read


def trust_bundles(server: Context, args: TrustBundlesQuery, authz: Authorizer) -> Read:
    """``Peering.TrustBundles``: return the bundles of the peers that can call a proxy.

    A mesh gateway gets the bundles of all peers.
    """
    is_gateway = args.kind == ALL_PEERS
    name = args.service_name
    is_any = is_gateway or not name
    is_allowed = authz.can_write_any("service") if is_any else authz.service_write(name)
    _check_request(server, args.partition, is_allowed)
    if not (is_gateway or (name and not args.kind)):
        raise ConsulError("a service name or the kind mesh-gateway is required")
    read = server.state.table(TRUST_BUNDLES).list()
    stored: list[Peering] = read.depend_on(server.state.table(PEERINGS).list())
    peers = {peering.name.lower() for peering in stored if peering.is_active}
    if not is_gateway:
        peers &= read.depend_on(exports.consumers_of(server.state, name))
    read.value = [bundle for bundle in read.value if bundle.peer_name.lower() in peers]
    return read


def exported_services(server: Context, args: PeeringQuery, authz: Authorizer) -> Read:
    """``Peering.ExportedServices``: return the exports to all peers, or to one."""
    if not authz.mesh_read():
        raise PermissionDeniedError
    read, peer = exports.consumers_by_service(server.state), args.name.lower()
    consumers: dict[str, set[str]] = read.value
    read.value = [
        ResolvedExport(service=name, consumers=Consumers(peers=sorted(peers)))
        for name, peers in sorted(consumers.items())
        if peers and (not peer or peer in peers)
    ]
    return read


def imported_services(server: Context, args: PeeringQuery, authz: Authorizer) -> Read:
    """``Peering.ImportedServices``: return the imported services, sorted by name.

    The proxies that represent a peer's mesh services are not listed.
    """
    if not authz.mesh_read():
        raise PermissionDeniedError
    read = server.state.table(PEERINGS).list()
    pairs = sorted(
        (name, peering.name)
        for peering in read.value
        for name in read.depend_on(server.state.services(None, Scope(peering.name)))
        if not name.endswith("-sidecar-proxy")
    )
    read.value = [ImportedService(service=name, source_peer=p) for name, p in pairs]
    return read


HANDLERS = {
    "Peering.Delete": delete,
    "Peering.Establish": establish,
    "Peering.ExchangeSecret": exchange,
    "Peering.ExportedServices": exported_services,
    "Peering.GenerateToken": generate_token,
    "Peering.ImportedServices": imported_services,
    "Peering.List": list_peerings,
    "Peering.TrustBundle": trust_bundle,
    "Peering.TrustBundles": trust_bundles,
}
