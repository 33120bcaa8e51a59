"""Handlers for ``/v1/connect/ca``: the service mesh CA."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from pyconsul.acl.permissions import (
    OPERATOR_WRITE,
)
from pyconsul.calls.methods import rpc_acl
from pyconsul.http.bodies.decoding import (
    ANY,
    BOOL,
    STRING,
    UINT,
    Shape,
    decode_as,
    map_of,
)
from pyconsul.http.bodies.encoding import sorted_map
from pyconsul.http.reads import (
    ResponseBuilder,
    headerless_builder,
    parse_bool,
    read,
    read_cached,
    read_options,
    value_builder,
    write_options,
)
from pyconsul.http.routing import HandlerResult, Request, Response, Routes
from pyconsul.lib.futures import then
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import BadRequestError, ConsulError, NotFoundError
from pyconsul.types.gotime import time_text
from pyconsul.types.mesh import CAConfiguration, CARequest, CARoot, CARoots
from pyconsul.types.messages import DCSpecificRequest, Reply
from pyconsul.types.peering.calls import ALL_PEERS, TrustBundlesQuery, lacks_peering
from pyconsul.types.peering.records import TrustBundle

_BOOTSTRAP_WAIT = 5 * SECOND
"""How long to wait for a new cluster to create its first root certificate."""
_CHAIN = b"Content-Type: application/pem-certificate-chain\r\n"
_CONFIGURATION = Shape(
    {
        "ClusterID": STRING,
        "Config": map_of(ANY),
        "CreateIndex": UINT,
        "ForceWithoutCrossSigning": BOOL,
        "ModifyIndex": UINT,
        "Provider": STRING,
        "State": map_of(STRING),
    },
    aliases={"force_without_cross_signing": "ForceWithoutCrossSigning"},
)


def add_routes(routes: Routes) -> None:
    """Add the CA routes."""
    routes.add("connect/ca/roots", GET=roots, acl=rpc_acl("ConnectCA.Roots"))
    """
    GET /v1/connect/ca/roots
    Returns the mesh CA's root certificates and the trust domain.
    ?pem: `true` returns the root and intermediate certificates as one PEM file.
    Shared: blocking, consistency, dc
    Example: /v1/connect/ca/roots
    """
    routes.add(
        "connect/ca/configuration", GET=configuration, PUT=configure, acl=OPERATOR_WRITE
    )
    """
    GET /v1/connect/ca/configuration
    Returns the configuration of the [mesh CA](how-to/mesh/certificate-authority.md).
    The private key and Vault's credentials are shown as `<hidden>`.
    Shared: consistency, dc
    Example: /v1/connect/ca/configuration

    PUT /v1/connect/ca/configuration
    Replaces the CA configuration. A new provider or key starts a root rotation.
    A key or credential that is `<hidden>` keeps its current value.
    Shared: dc
    Body: _CONFIGURATION
    Example: /v1/connect/ca/configuration {"Provider": "consul", "Config":
        {"LeafCertTTL": "48h"}}
    """
    routes.add(
        "agent/connect/ca/roots", GET=cached_roots, acl=rpc_acl("ConnectCA.Roots")
    )
    """
    GET /v1/agent/connect/ca/roots
    Returns the mesh CA's root certificates, always from the agent cache.
    Shared: blocking, cached, dc
    Example: /v1/agent/connect/ca/roots
    """
    routes.add(
        "connect/ca/trust-bundles",
        GET=trust_bundles,
        acl=rpc_acl("Peering.TrustBundles"),
    )
    """
    GET /v1/connect/ca/trust-bundles
    Lists `PeerName`, `TrustDomain` and `RootPEMs` of the cluster peers that a service
    is exported to. The status is 404 if the servers have no peering. Consul lacks this
    endpoint.
    ?service: The service that the caller represents.
    ?all: Lists all peers instead.
    Shared: blocking, consistency
    Example: /v1/connect/ca/trust-bundles?service=web
    """


def _root_dict(root: CARoot) -> dict[str, Any]:
    return {
        "ID": root.id,
        "Name": root.name,
        "SerialNumber": root.serial_number,
        "SigningKeyID": root.signing_key_id,
        "ExternalTrustDomain": root.external_trust_domain,
        "NotBefore": time_text(root.not_before),
        "NotAfter": time_text(root.not_after),
        "RootCert": root.root_cert,
        "IntermediateCerts": root.intermediate_certs,
        "Active": root.active,
        "PrivateKeyType": root.private_key_type,
        "PrivateKeyBits": root.private_key_bits,
        "CreateIndex": root.create_index,
        "ModifyIndex": root.modify_index,
    }


def _roots_dict(ca_roots: CARoots) -> dict[str, Any]:
    return {
        "ActiveRootID": ca_roots.active_root_id,
        "TrustDomain": ca_roots.trust_domain,
        "Roots": [_root_dict(root) for root in ca_roots.roots or ()],
    }


_as_json = value_builder(_roots_dict)


def _as_chain(request: Request, reply: Reply, headers: bytes) -> Response:
    """Return all root and intermediate certificates as one PEM file."""
    ca_roots: CARoots = reply.value
    chain = "".join(
        pem
        for root in ca_roots.roots or ()
        for pem in (root.root_cert, *(root.intermediate_certs or ()))
    )
    return Response(200, chain.encode(), _CHAIN, headers)


def _read_roots(
    request: Request, reader: Callable[..., HandlerResult], respond: ResponseBuilder
) -> HandlerResult:
    """Read the CA root certificates, waiting briefly if a new cluster has none yet.

    ``reader`` makes the RPC, and ``respond`` builds the HTTP response
    from the reply.
    """
    args = DCSpecificRequest(**read_options(request))

    def wait_if_empty(request: Request, reply: Reply, headers: bytes) -> HandlerResult:
        ca_roots: CARoots = reply.value
        if ca_roots.roots or args.min_query_index:
            return respond(request, reply, headers)
        later = replace(
            args, min_query_index=reply.index, max_query_time=_BOOTSTRAP_WAIT
        )
        return reader(request, "ConnectCA.Roots", later, respond)

    return reader(request, "ConnectCA.Roots", args, wait_if_empty)


def roots(request: Request) -> HandlerResult:
    """Return the CA roots as JSON, or as a PEM file with ``?pem``."""
    respond = _as_json
    if "pem" in request.query:
        as_chain = parse_bool(request.query.get("pem"))
        if as_chain is None:
            raise BadRequestError("The 'pem' query parameter must be a boolean value")
        respond = _as_chain if as_chain else _as_json
    return _read_roots(request, read, respond)


def cached_roots(request: Request) -> HandlerResult:
    """Return the CA roots from the agent cache."""
    return _read_roots(request, read_cached, _as_json)


def trust_bundles(request: Request) -> HandlerResult:
    """Return the CA roots of cluster peers."""
    if not (service := request.query.get("service")):
        raise BadRequestError("The 'service' query parameter is required")
    options = read_options(request)
    options["datacenter"] = ""
    args = TrustBundlesQuery(
        service_name=service,
        kind=ALL_PEERS if "all" in request.query else "",
        **options,
    )
    try:
        result = read(request, "Peering.TrustBundles", args, _as_bundles)
    except ConsulError as error:
        raise _as_not_found(error) from None
    return then(result, lambda response: response, _as_not_found)


def _as_not_found(error: BaseException) -> BaseException:
    is_off = isinstance(error, ConsulError) and lacks_peering(error)
    return NotFoundError(str(error)) if is_off else error


def _bundle_dicts(bundles: list[TrustBundle]) -> list[dict[str, Any]]:
    return [
        {
            "PeerName": b.peer_name,
            "TrustDomain": b.trust_domain,
            "RootPEMs": b.root_pems,
        }
        for b in bundles
    ]


_as_bundles = value_builder(_bundle_dicts)


def configuration(request: Request) -> HandlerResult:
    """Return the CA configuration, without an index header."""
    args = DCSpecificRequest(**read_options(request))
    return read(
        request,
        "ConnectCA.ConfigurationGet",
        args,
        headerless_builder(_configuration_dict),
    )


def _configuration_dict(config: CAConfiguration) -> dict[str, Any]:
    return {
        "Provider": config.provider,
        "Config": sorted_map(config.config),
        "State": config.state,
        "ForceWithoutCrossSigning": config.force_without_cross_signing,
        "CreateIndex": config.create_index,
        "ModifyIndex": config.modify_index,
    }


def configure(request: Request) -> HandlerResult:
    """Replace the CA configuration."""
    prefix = "Request decode failed: "
    config = decode_as(request.body, _CONFIGURATION, CAConfiguration, prefix)
    args = CARequest(config=config, **write_options(request))
    done = request.app.caller.call("ConnectCA.ConfigurationSet", args)
    return then(done, lambda _: Response())
