"""Which restrictions from Consul deny traffic, and what the proxies get instead."""

from collections import defaultdict

import pytest

from pyconsul.entry_kinds.jwt_provider import RemoteJWKS
from pyconsul.entry_kinds.mesh import Mesh
from pyconsul.mesh import guards
from pyconsul.mesh.envoy import jwt_authn
from pyconsul.mesh.envoy.inputs import Inputs, Settings, Trust
from pyconsul.types.mesh import IssuedCert
from pyconsul.types.wire_fields import decode_block

PLUGIN = {"TLSCertificates": {"CaCertificateProviderInstance": {"InstanceName": "a"}}}


class EmptyCluster(Inputs):
    def __init__(self):
        super().__init__({}, Settings("dc1", "127.0.0.1"), "")

    def _get(self, key):
        known = {"trust": Trust("a.consul", ""), "leaf": IssuedCert(), "entry": Mesh()}
        return defaultdict(dict, known, **{"system-roots": "PEM"})[key.what]


def test_an_unknown_extension_denies_for_every_proxy():
    listed = [{"Name": "builtin/new", "Required": True}]
    for runs in (True, False):
        denial = guards.inbound_denial(listed, runs_extensions=runs)
        assert denial.endswith("builtin/new cannot be applied")


def test_a_ca_plugin_is_not_replaced_by_the_cas_of_the_host():
    remote = decode_block(
        {"URI": "https://127.0.0.1", "JWKSCluster": PLUGIN}, RemoteJWKS
    )
    with pytest.raises(ValueError, match="plugins are not supported"):
        jwt_authn._trusted_ca(EmptyCluster(), remote)


LOOSE = {"Permissions": [{"HTTP": {"Header": [{"Name": "a", "Contains": "b"}]}}]}


@pytest.mark.parametrize(
    ("kind", "fields", "expected"),
    [
        ("service-intentions", {"JWT": {"Providers": [{"Name": "corp"}]}}, []),
        ("service-intentions", {"Sources": [LOOSE]}, [("Contains", True)]),
        (
            "jwt-provider",
            {"JSONWebKeySet": {"Remote": {"JWKSCluster": PLUGIN}}},
            [("CaCertificateProviderInstance", True)],
        ),
        (
            "service-defaults",
            {"RateLimits": {"InstanceLevel": {"RequestsMaxBurst": 1}}},
            [("RateLimits", False)],
        ),
    ],
)
def test_unapplied_restrictions_are_named(kind, fields, expected):
    assert guards.unapplied(kind, fields) == expected


def test_a_jwt_policy_that_no_request_can_meet_is_named():
    jwt = {"JWT": {"Providers": [{"Name": "corp"}]}}
    for protocol, expected in (("http", []), ("tcp", [("JWT", True)])):
        listeners = [{"Protocol": protocol, "Default": jwt}]
        assert guards.unapplied("api-gateway", {"Listeners": listeners}) == expected
    services = [{"Name": "a", "Filters": jwt}, {"Name": "b"}]
    for count, expected in ((1, []), (2, [("JWT", True)])):
        rules = [{"Services": services[:count]}]
        assert guards.unapplied("http-route", {"Rules": rules}) == expected


def test_a_required_filter_of_a_service_without_a_sidecar_is_named():
    arguments = {"Script": "-- valid", "Listener": "inbound"}
    lua = {"Name": "builtin/lua", "Required": True, "Arguments": arguments}
    entries = {
        ("proxy-defaults", "global"): {"Config": {"protocol": "http"}},
        ("service-defaults", "bank"): {"EnvoyExtensions": [lua]},
        ("service-defaults", "app"): {"EnvoyExtensions": [lua]},
        ("service-defaults", "web"): {"EnvoyExtensions": [lua]},
        ("terminating-gateway", "exit"): {
            "Services": [{"Name": "bank"}, {"Name": "b"}]
        },
    }
    found = {
        place: guard.denies for guard, place in guards.unapplied_in(entries, ["app"])
    }
    assert found == {
        "native service app": True,
        "bank behind terminating-gateway/exit": True,
    }
