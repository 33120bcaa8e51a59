"""Envoy TLS transport sockets: the certificates that proxies present and trust."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from pyconsul.entry_kinds.http import HTTP_FAMILY
from pyconsul.entry_kinds.ingress_gateway import SecretDiscovery
from pyconsul.entry_kinds.mesh import Mesh
from pyconsul.entry_kinds.tls import (
    AUTO,
    CURVES,
    SUITES,
    TLS_1_3,
    VERSIONS,
    MeshDirectionalTLS,
    TLSVersions,
    explicit_version,
)
from pyconsul.mesh.envoy.addresses import is_ip
from pyconsul.mesh.envoy.inputs import ADS, MESH_GATEWAY, Inputs, Plain, Trust
from pyconsul.types.config_entries import GatewayService

_TLS = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3."
SECRET = _TLS + "Secret"


def downstream_socket(inputs: Inputs, service: str, protocol: str = "") -> Plain:
    """Return a listener's mTLS transport socket with a service's leaf certificate."""
    settings = inputs.entry(Mesh).incoming_tls
    inputs.leaf(service)  # This read tells a denied token apart from an outage.
    peers, own = inputs.peers(service).values(), inputs.trust()
    roots = _roots_by_domain([*peers, own]) if peers else _own_roots(own)
    return _server_socket(inputs, service, (), settings, roots, protocol=protocol)


def peering_socket(inputs: Inputs, peer: Trust) -> Plain:
    """Return the transport socket with which a mesh gateway accepts a peer's calls."""
    settings = inputs.entry(Mesh).incoming_tls
    return _server_socket(inputs, MESH_GATEWAY, (), settings, _roots_by_domain([peer]))


def ingress_socket(
    inputs: Inputs,
    gateway: str,
    dns_names: tuple[str, ...],
    settings: TLSVersions,
    protocol: str = "",
    label: str = "",
) -> Plain:
    """Return the TLS transport socket of an ingress listener with TLS ``settings``.

    Listeners with the same ``label`` share a secret, and need equal ``dns_names``.
    """
    roots = _own_roots(inputs.trust())
    return _server_socket(
        inputs,
        gateway,
        dns_names,
        settings,
        roots,
        protocol=protocol,
        label=label,
        asks_client=False,
    )


def _alpn(protocol: str) -> Plain:
    if protocol not in HTTP_FAMILY:
        return {}
    return {
        "alpn_protocols": ["http/1.1"] if protocol == "http" else ["h2", "http/1.1"]
    }


def sds_socket(
    certificate: SecretDiscovery, settings: TLSVersions, protocol: str = ""
) -> Plain:
    """Return an ingress transport socket whose certificate comes from an SDS server."""
    server = {"envoy_grpc": {"cluster_name": certificate.cluster_name}, "timeout": "5s"}
    source = {
        "api_type": "GRPC",
        "transport_api_version": "V3",
        "grpc_services": [server],
    }
    secret = {
        "name": certificate.cert_resource,
        "sds_config": {"api_config_source": source, "resource_api_version": "V3"},
    }
    common = {
        "tls_params": tls_parameters(settings),
        "tls_certificate_sds_secret_configs": [secret],
        **_alpn(protocol),
    }
    return _socket(
        "DownstreamTlsContext",
        common_tls_context=common,
        require_client_certificate=False,
    )


def api_gateway_socket(
    secrets: Iterable[str], settings: TLSVersions, protocols: list[str]
) -> Plain:
    """Return a transport socket whose certificates are secrets of the xDS stream."""
    common = {
        "tls_params": tls_parameters(settings),
        "tls_certificate_sds_secret_configs": [
            {"name": name, "sds_config": ADS} for name in secrets
        ],
        "alpn_protocols": protocols,
    }
    return _socket(
        "DownstreamTlsContext",
        common_tls_context=common,
        require_client_certificate=False,
    )


def secret(name: str, source: str, chain: str, key: str) -> Plain:
    """Return an SDS resource; ``source`` says how Envoy reads the chain and the key."""
    (pair,) = _certificate(source, chain, key)["tls_certificates"]
    return {"@type": SECRET, "name": name, "tls_certificate": pair}


def _server_socket(
    inputs: Inputs,
    service: str,
    dns_names: tuple[str, ...],
    settings: TLSVersions,
    roots: Plain,
    *,
    protocol: str = "",
    label: str = "",
    asks_client: bool = True,
) -> Plain:
    """Return a transport socket whose certificates are secrets of the xDS stream.

    Envoy closes the connections of a changed listener, but not for a changed secret.
    """
    leaf = inputs.leaf(service, dns_names)
    pair = secret(
        f"leaf/{service}/{label}".removesuffix("/"),
        "inline_string",
        leaf.cert_pem,
        leaf.private_key_pem,
    )
    inputs.attach(pair, roots)
    common = {
        "tls_params": tls_parameters(settings),
        "tls_certificate_sds_secret_configs": [
            {"name": pair["name"], "sds_config": ADS}
        ],
        "validation_context_sds_secret_config": {
            "name": roots["name"],
            "sds_config": ADS,
        },
        **_alpn(protocol),
    }
    return _socket(
        "DownstreamTlsContext",
        common_tls_context=common,
        require_client_certificate=asks_client,
    )


def _outgoing_settings(inputs: Inputs) -> TLSVersions:
    mesh = inputs.entry(Mesh)
    settings = mesh.outgoing_tls
    minimums = (mesh.incoming_tls.min_version, settings.min_version)
    if TLS_1_3 in minimums and settings.max_version in ("", AUTO):
        # By default, Envoy offers at most TLS 1.2 as a client.
        return replace(settings, max_version=TLS_1_3)
    return settings


def tls_parameters(settings: TLSVersions) -> Plain:
    """Return Envoy's ``TlsParameters`` message for TLS settings.

    A restored entry can have an unknown minimum version, or only unknown cipher suites.
    TLS 1.3 is then required, because Envoy's defaults might allow more than intended.
    """
    suites = [SUITES[name] for name in settings.cipher_suites or () if name in SUITES]
    least = explicit_version(settings.min_version)
    is_unknown = settings.min_version not in ("", AUTO, *VERSIONS)
    if is_unknown or (settings.cipher_suites and not suites):
        least = TLS_1_3
    curves = settings.curves if isinstance(settings, MeshDirectionalTLS) else None
    parameters = {
        "tls_minimum_protocol_version": least,
        "tls_maximum_protocol_version": explicit_version(settings.max_version),
        "cipher_suites": suites,
        "ecdh_curves": [name for name in dict.fromkeys(curves or ()) if name in CURVES],
    }
    return {name: value for name, value in parameters.items() if value}


def upstream_socket(
    inputs: Inputs,
    service: str,
    uris: Iterable[str],
    sni: str,
    peer: Trust | None = None,
) -> Plain:
    """Return an mTLS client transport socket with the leaf certificate of ``service``.

    It accepts only servers whose certificate has one of the SPIFFE IDs in ``uris``,
    from the CA of ``peer`` or else from the local CA.
    """
    context = _trusted(peer or inputs.trust()) | _accepted_names(
        "URI", dict.fromkeys(uris)
    )
    leaf = inputs.leaf(service)
    common = {
        "tls_params": tls_parameters(_outgoing_settings(inputs)),
        **_certificate("inline_string", leaf.cert_pem, leaf.private_key_pem),
        "validation_context": context,
    }
    return _socket("UpstreamTlsContext", common_tls_context=common, sni=sni)


def external_socket(service: GatewayService) -> Plain | None:
    """Return a terminating gateway's TLS transport socket for an external service.

    Return ``None`` if the service has no CA file, in which case TLS is not used.
    """
    if not service.ca_file:
        return None
    context: Plain = {"trusted_ca": {"filename": service.ca_file}}
    common: Plain = {"tls_params": {}, "validation_context": context}
    if service.sni:
        context |= _accepted_names("DNS", [service.sni])
    if service.cert_file and service.key_file:
        common |= _certificate("filename", service.cert_file, service.key_file)
    more = {"sni": service.sni} if service.sni else {}
    return _socket("UpstreamTlsContext", common_tls_context=common, **more)


def server_verifying_socket(host: str, trusted_ca: Plain) -> Plain:
    """Return a client transport socket that accepts only a certificate for ``host``."""
    names = _accepted_names("IP_ADDRESS" if is_ip(host) else "DNS", [host])
    common = {
        # By default, Envoy offers at most TLS 1.2 as a client.
        "tls_params": tls_parameters(TLSVersions(max_version=TLS_1_3)),
        "validation_context": {"trusted_ca": trusted_ca, **names},
    }
    sni = "" if is_ip(host) else host
    return _socket("UpstreamTlsContext", common_tls_context=common, sni=sni)


def _trusted(trust: Trust) -> Plain:
    return {"trusted_ca": {"inline_string": trust.roots}}


def _own_roots(trust: Trust) -> Plain:
    return {"@type": SECRET, "name": "roots", "validation_context": _trusted(trust)}


def _roots_by_domain(trusted: Iterable[Trust]) -> Plain:
    """Return a secret that trusts each CA only for its own trust domain.

    The name lists the domains, so that the end of a peering closes its connections.
    """
    by_domain = dict(trusted)
    domains = [
        {"name": domain, "trust_bundle": {"inline_string": roots}}
        for domain, roots in by_domain.items()
    ]
    config = {"@type": _TLS + "SPIFFECertValidatorConfig", "trust_domains": domains}
    validator = {"name": "envoy.tls.cert_validator.spiffe", "typed_config": config}
    return {
        "@type": SECRET,
        "name": "roots/" + ",".join(sorted(by_domain)),
        "validation_context": {"custom_validator_config": validator},
    }


def _accepted_names(san_type: str, names: Iterable[str]) -> Plain:
    matchers = [{"san_type": san_type, "matcher": {"exact": name}} for name in names]
    return {"match_typed_subject_alt_names": matchers}


def _certificate(source: str, chain: str, key: str) -> Plain:
    """Return a TLS context's certificate; ``source`` says how Envoy reads the texts."""
    pair = {"certificate_chain": {source: chain}, "private_key": {source: key}}
    return {"tls_certificates": [pair]}


def _socket(context: str, **fields: object) -> Plain:
    return {"name": "tls", "typed_config": {"@type": _TLS + context, **fields}}
