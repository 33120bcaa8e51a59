"""Which restrictions from Consul deny traffic, and what the proxies get instead."""

from collections import defaultdict

import pytest

from pyconsul.entry_kinds.jwt_provider import RemoteJWKS
from pyconsul.entry_kinds.mesh import Mesh
from pyconsul.mesh import guards
from pyconsul.mesh.envoy import api_gateway, jwt_authn, rbac, sidecar
from pyconsul.mesh.envoy.inputs import Inputs, Proxy, Settings, Trust
from pyconsul.types.mesh import IssuedCert
from pyconsul.types.records import NodeService
from pyconsul.types.wire_fields import decode_block

PLUGIN = {"TLSCertificates": {"CaCertificateProviderInstance": {"InstanceName": "a"}}}


class EmptyCluster(Inputs):
    def __init__(self):
        super().__init__({}, Settings("dc1", "127.0.0.1"), "")

    def _get(self, key):
        known = {"trust": Trust("a.consul", ""), "leaf": IssuedCert(), "entry": Mesh()}
        return defaultdict(dict, known, **{"system-roots": "PEM"})[key.what]


def proxy(kind, extension, **arguments):
    listed = [{"Name": extension, "Required": True, "Arguments": arguments}]
    block = {
        "DestinationServiceName": "db",
        "LocalServicePort": 80,
        "Mode": "transparent",
    }
    block |= {"MutualTLSMode": "permissive", "EnvoyExtensions": listed}
    return Proxy(NodeService(kind=kind, service="p", port=1, proxy=block), "")


def test_a_registered_extension_also_closes_the_permissive_port():
    inputs = EmptyCluster()
    [public] = sidecar._public(inputs, proxy("connect-proxy", "builtin/ext-authz"))
    assert [chain["filters"][0] for chain in public["filter_chains"]] == [
        rbac.DENY_ALL
    ] * 2
    assert "builtin/ext-authz is not supported" in next(iter(inputs.problems))


def test_an_api_gateway_with_a_required_extension_has_no_listeners():
    inputs = EmptyCluster()
    gateway = proxy("api-gateway", "builtin/lua", ProxyType="api-gateway")
    assert api_gateway.parts(inputs, gateway) == []
    assert "has no listeners" in next(iter(inputs.problems))
    assert not guards.blocking_extension(gateway.settings.envoy_extensions)


def test_an_unknown_extension_blocks_both_directions():
    listed = proxy("connect-proxy", "builtin/new").settings.envoy_extensions
    for direction in (guards.INBOUND, guards.OUTBOUND):
        assert guards.blocking_extension(listed, direction) == "builtin/new"


def test_a_ca_plugin_is_not_replaced_by_the_cas_of_the_host():
    remote = decode_block(
        {"URI": "https://127.0.0.1", "JWKSCluster": PLUGIN}, RemoteJWKS
    )
    with pytest.raises(ValueError, match="plugins are not supported"):
        jwt_authn._trusted_ca(EmptyCluster(), remote)


JWT = {"JWT": {"Providers": [{"Name": "corp"}]}}
LOOSE = {"Permissions": [{"HTTP": {"Header": [{"Name": "a", "Contains": "b"}]}}]}


@pytest.mark.parametrize(
    ("kind", "fields", "expected"),
    [
        ("service-intentions", JWT, []),
        ("service-intentions", {"Sources": [LOOSE]}, [("Contains", True)]),
        (
            "jwt-provider",
            {"JSONWebKeySet": {"Remote": {"JWKSCluster": PLUGIN}}},
            [("CaCertificateProviderInstance", True)],
        ),
        (
            "service-defaults",
            {"RateLimits": {"InstanceLevel": {"RequestsPerSecond": 1}}},
            [("RateLimits", False)],
        ),
    ],
)
def test_unapplied_restrictions_are_named(kind, fields, expected):
    assert guards.unapplied(kind, fields) == expected
