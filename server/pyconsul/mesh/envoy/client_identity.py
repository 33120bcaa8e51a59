"""Pass the caller's certificate to a service in ``X-Forwarded-Client-Cert``."""

from __future__ import annotations

from pyconsul.entry_kinds.mesh import Mesh
from pyconsul.mesh.envoy.inputs import Inputs, Plain
from pyconsul.mesh.envoy.listeners import typed_filter
from pyconsul.mesh.envoy.principals import IDENTITY_HEADER, forwarded_identity

_DETAILS = dict.fromkeys(("subject", "cert", "chain", "dns", "uri"), True)
_LAST_URI = r".*URI=spiffe://([^/]+.[^/]+)(?:/ap/([^/]+))?/ns/([^/]+)/dc/([^/]+)/svc/([^/;,]+).*"
_KEYS = ("trust-domain", "partition", "namespace", "datacenter", "service")
_TO_METADATA = typed_filter(
    "envoy.filters.http.header_to_metadata",
    "http.header_to_metadata.v3.Config",
    request_rules=[
        {
            "header": IDENTITY_HEADER,
            "on_header_present": {
                "metadata_namespace": "consul",
                "key": key,
                "regex_value_rewrite": {
                    "pattern": {"regex": _LAST_URI},
                    "substitution": f"\\{group}",
                },
            },
        }
        for group, key in enumerate(_KEYS, 1)
    ],
)
"""Gives access logs and extensions the parts of the caller's SPIFFE ID (observed)."""


def forwarded(inputs: Inputs, manager: Plain, *, as_metadata: bool = False) -> Plain:
    """Return a generated connection manager that appends the caller to the header.

    It is unchanged if the ``mesh`` entry sanitizes the header.
    """
    settings = inputs.entry(Mesh).http
    if settings and settings.sanitize_x_forwarded_client_cert:
        return manager
    config = manager["typed_config"] | forwarded_identity("APPEND_FORWARD")
    config["set_current_client_cert_details"] = _DETAILS
    if as_metadata:
        *others, router = config["http_filters"]
        config["http_filters"] = [*others, _TO_METADATA, router]
    return manager | {"typed_config": config}
