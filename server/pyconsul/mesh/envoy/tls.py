"""Envoy TLS transport sockets: the certificates that proxies present and trust."""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul.mesh.envoy.inputs import Inputs, Plain
from pyconsul.mesh.envoy.settings import nested
from pyconsul.mesh.tls_parameters import TLS_1_3, envoy_tls_parameters
from pyconsul.types.config_entries import GatewayService

_TLS = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3."


def downstream_socket(inputs: Inputs, service: str) -> Plain:
    """Return a listener's mTLS transport socket with a service's leaf certificate."""
    settings = nested(_mesh_settings(inputs), "Incoming")
    return _server_socket(inputs, service, (), settings, asks_client=True)


def ingress_socket(
    inputs: Inputs, gateway: str, dns_names: tuple[str, ...], settings: Plain
) -> Plain:
    """Return the TLS transport socket of an ingress listener with TLS ``settings``."""
    return _server_socket(inputs, gateway, dns_names, settings, asks_client=False)


def _server_socket(
    inputs: Inputs,
    service: str,
    dns_names: tuple[str, ...],
    settings: Plain,
    *,
    asks_client: bool,
) -> Plain:
    context = {"trusted_ca": {"inline_string": inputs.trust().roots}}
    return _socket(
        "DownstreamTlsContext",
        common_tls_context=_common_context(
            inputs, service, dns_names, context, settings
        ),
        require_client_certificate=asks_client,
    )


def _mesh_settings(inputs: Inputs) -> Plain:
    return nested(inputs.entry("mesh", "mesh") or {}, "TLS")


def _outgoing_settings(inputs: Inputs) -> Plain:
    mesh = _mesh_settings(inputs)
    settings = nested(mesh, "Outgoing")
    minimums = (nested(mesh, side).get("TLSMinVersion") for side in mesh)
    if TLS_1_3 in minimums and settings.get("TLSMaxVersion", "") in ("", "TLS_AUTO"):
        # By default, Envoy offers at most TLS 1.2 as a client.
        return {**settings, "TLSMaxVersion": TLS_1_3}
    return settings


def upstream_socket(
    inputs: Inputs, service: str, uris: Iterable[str], sni: str
) -> Plain:
    """Return an mTLS client transport socket with the leaf certificate of ``service``.

    It accepts only servers whose certificate has one of the SPIFFE IDs in ``uris``.
    """
    context = {
        "trusted_ca": {"inline_string": inputs.trust().roots},
        "match_typed_subject_alt_names": [
            {"san_type": "URI", "matcher": {"exact": uri}}
            for uri in dict.fromkeys(uris)
        ],
    }
    common = _common_context(inputs, service, (), context, _outgoing_settings(inputs))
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
        context["match_typed_subject_alt_names"] = [
            {"san_type": "DNS", "matcher": {"exact": service.sni}}
        ]
    if service.cert_file and service.key_file:
        common["tls_certificates"] = [
            {
                "certificate_chain": {"filename": service.cert_file},
                "private_key": {"filename": service.key_file},
            }
        ]
    more = {"sni": service.sni} if service.sni else {}
    return _socket("UpstreamTlsContext", common_tls_context=common, **more)


def _common_context(
    inputs: Inputs,
    service: str,
    dns_names: tuple[str, ...],
    context: Plain,
    settings: Plain,
) -> Plain:
    leaf = inputs.leaf(service, dns_names)
    return {
        "tls_params": envoy_tls_parameters(settings),
        "tls_certificates": [
            {
                "certificate_chain": {"inline_string": leaf.cert_pem},
                "private_key": {"inline_string": leaf.private_key_pem},
            }
        ],
        "validation_context": context,
    }


def _socket(context: str, **fields: object) -> Plain:
    return {"name": "tls", "typed_config": {"@type": _TLS + context, **fields}}
