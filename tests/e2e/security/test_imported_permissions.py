"""Every read of a peer's data needs the same permissions, and advice keeps them."""

import pytest
from permission_agent import ROOT, seeded_agent, unique_name

from generators.endpoints import endpoints
from pyconsul.calls.methods import METHODS, READ_METHODS
from pyconsul.testing import run_agent

MESH = {"connect": {"enabled": True}}
NODES = 'node_prefix "" { policy = "read" }'
SERVICES = 'service_prefix "" { policy = "read" }'
ALLOWED = ['service "other" { policy = "write" }', f"{NODES} {SERVICES}"]
DENIED = [
    SERVICES,
    f'{NODES} service "far" {{ policy = "read" }}',
    f'{NODES} {SERVICES} service "other" {{ policy = "deny" }}',
]
UNRELATED = {"FederationState.ListMeshGateways", "Internal.ExportedServicesForPeer"}
NAMES = {"service": "far", "node": "far-node", "state": "any"}
FIELDS = {"service_name": "ServiceName", "node": "Node", "state": "State"}


def requests():
    """Yield a request for each route and each RPC method that can read a peer."""
    for endpoint in endpoints():
        if "peer" in endpoint.shared and "/ingress/" not in endpoint.path:
            yield endpoint.path.format(**NAMES) + "?peer=north", None
    for name in sorted(READ_METHODS - UNRELATED):
        fields = METHODS[name].args.__struct_fields__
        if "peer_name" in fields and METHODS[name].permission.filters:
            body = {
                wire: NAMES[field.removesuffix("_name")]
                for field, wire in FIELDS.items()
                if field in fields
            }
            yield name, body | {"PeerName": "north"}


@pytest.fixture(scope="module")
def seeded(tmp_path_factory):
    with (
        seeded_agent(tmp_path_factory.mktemp("agent")) as agent,
        run_agent(settings=MESH) as north,
    ):
        north.wait_for("/v1/connect/ca/roots", lambda ca: ca["Roots"], seconds=60)
        check = {"Name": "up", "ServiceID": "far", "Status": "passing"}
        for service in (
            {"Service": "far", "Port": 1, "Connect": {"Native": True}},
            {"Service": "gate", "Kind": "mesh-gateway", "Port": 1},
        ):
            body = {"Node": "far-node", "Address": "127.0.0.9", "Service": service}
            north.request("PUT", "/v1/catalog/register", body | {"Check": check})
        services = [{"Name": "far", "Consumers": [{"Peer": "south"}]}]
        entry = {"Kind": "exported-services", "Name": "default", "Services": services}
        north.request("PUT", "/v1/config", entry)
        token = agent.put("peering/token", {"PeerName": "north"}, "POST")
        north.request("POST", "/v1/peering/establish", token | {"PeerName": "south"})
        for path in ("service", "connect"):
            agent.agent.wait_for(f"/v1/health/{path}/far?peer=north", seconds=60)
        yield agent


def new_token(seeded, rules):
    policy = seeded.put("acl/policy", {"Name": unique_name(), "Rules": rules})
    return seeded.put("acl/token", {"Policies": [{"ID": policy["ID"]}]})


def shows_import(seeded, request, body, secret):
    if body is None:
        return '"far' in seeded.http("GET", request, None, secret).text
    return "'far" in seeded.rpc(request, body, secret).text


def test_reads_need_a_service_write_or_the_whole_catalog(seeded):
    secrets = {
        rules: new_token(seeded, rules)["SecretID"] for rules in ALLOWED + DENIED
    }
    served = [case for case in requests() if shows_import(seeded, *case, ROOT)]
    # Other methods have the field only because they share a request type.
    others = {request for request, body in requests() if (request, body) not in served}
    assert not [request for request in others if request.startswith("/")]
    assert {"Catalog.ServiceList", "Health.ServiceNodes"}.isdisjoint(others)
    wrong = [
        (request, rules)
        for request, body in requests()
        for rules, secret in secrets.items()
        if shows_import(seeded, request, body, secret)
        != (rules in ALLOWED and request not in others)
    ]
    assert wrong == []


@pytest.mark.parametrize("rules", ALLOWED)
def test_the_advised_policy_still_reads_the_peer(seeded, rules):
    for request, body in requests():
        token = new_token(seeded, f'{rules} key "unused" {{ policy = "write" }}')
        if shows_import(seeded, request, body, token["SecretID"]):
            advice = seeded.put(f"acl/advice/{token['AccessorID']}", method="GET")
            advised = new_token(seeded, advice["Rules"])["SecretID"]
            assert shows_import(seeded, request, body, advised), request
            assert ('"write"' in advice["Rules"]) == ('"write"' in rules), request
