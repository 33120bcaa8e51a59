"""A token for one service neither attracts nor learns of another service."""

import pytest

from pyconsul.testing import run_agent
from pyconsul_client.errors import ApiError

RULES = 'service_prefix "web" { policy = "write" } node_prefix "" { policy = "write" }'
REGISTER = "/v1/agent/service/register"


def create_token(agent, name, rules):
    agent.request("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
    token = agent.request("PUT", "/v1/acl/token", {"Policies": [{"Name": name}]})
    return token["SecretID"]


@pytest.fixture(scope="module")
def agent():
    with run_agent(token="root", settings={"connect": {"enabled": True}}) as running:
        for one in ("i1", "web2-sidecar-proxy"):
            check = {"CheckID": f"{one}-check", "TTL": "1h"}
            service = {"ID": one, "Name": "payroll", "Port": 1, "Check": check}
            running.request("PUT", REGISTER, service | {"Connect": {"Native": True}})
        yield running


@pytest.fixture(scope="module")
def web(agent):
    return create_token(agent, "web", RULES)


def denial(agent, token, path, body=None):
    with pytest.raises(ApiError, match="Permission denied") as error:
        agent.request("PUT", path, body, token=token)
    return str(error.value)


@pytest.mark.parametrize(
    "fields",
    [
        {"Connect": {"Native": True}},
        {"Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web"}},
        {"Kind": "terminating-gateway"},
    ],
)
def test_choosing_an_assigned_virtual_ip_needs_write_access(agent, web, fields):
    def assigned():
        found = agent.wait_for(
            "/v1/discovery-chain/payroll", lambda one: one["Chain"]["AutoVirtualIPs"]
        )
        return found["Chain"]["AutoVirtualIPs"][0]

    def registration(address):
        tags = {"virtual": {"Address": address}}
        service = {"Service": "web", "Port": 1, "TaggedAddresses": tags, **fields}
        return {"Node": "n", "Address": "127.0.9.1", "Service": service}

    path, address = "/v1/catalog/register", assigned()
    assert agent.request("PUT", path, registration("240.9.9.9"), token=web)
    body = registration(address)
    assert "payroll" not in denial(agent, web, path, body)
    op = {"Service": {"Verb": "set", "Node": "n", "Service": body["Service"]}}
    assert "payroll" not in denial(agent, web, "/v1/txn", [op])
    assert assigned() == address


TTL = {"Name": "c", "TTL": "1h"}
SIDECAR = {"SidecarService": {"Port": 1}}
ON_THE_NODE = {"Node": "node-1", "SkipNodeUpdate": True}
REPLACEMENT = {"ID": "i1", "Service": "web"}


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (REGISTER, {"Name": "web", "ID": "i1"}),
        (REGISTER, {"Name": "web", "Check": TTL | {"CheckID": "i1-check"}}),
        (REGISTER, {"Name": "web", "ID": "web2", "Port": 1, "Connect": SIDECAR}),
        ("/v1/agent/service/deregister/i1", None),
        ("/v1/agent/service/maintenance/i1?enable=true", None),
        ("/v1/agent/check/register", TTL | {"ServiceID": "i1"}),
        ("/v1/agent/check/register", TTL | {"ID": "i1-check"}),
        ("/v1/agent/check/register", TTL | {"ID": "_service_maintenance:i1"}),
        ("/v1/catalog/register", ON_THE_NODE | {"Service": REPLACEMENT}),
        ("/v1/catalog/register", ON_THE_NODE | {"Check": {"CheckID": "i1-check"}}),
        (
            "/v1/txn",
            [{"Service": {"Verb": "set", "Node": "node-1", "Service": REPLACEMENT}}],
        ),
    ],
)
def test_a_denial_does_not_name_a_hidden_service(agent, web, path, body):
    text = denial(agent, web, path, body)
    assert "service:write" in text
    assert "payroll" not in text


def test_a_denial_names_a_readable_service(agent):
    reader = create_token(agent, "reader", 'service "payroll" { policy = "read" }')
    text = denial(agent, reader, "/v1/agent/service/deregister/i1")
    assert """permission 'service:write' on "payroll\"""" in text
