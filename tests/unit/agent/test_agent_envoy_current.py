"""The Envoy resources of API gateways and JWT providers, compared with Consul 1.20's.

Each test first changes the captured resources where pyconsul differs on purpose.
"""

import base64
import json
from pathlib import Path

import pytest
from envoy_comparison import Compared, steered, trust_domain
from running_agent import free_ports

from pyconsul.testing import run_agent

DATA = Path(__file__).parents[2] / "data" / "consul-1.20"


def captured(name):
    scenario = json.loads((DATA / f"xds-{name}.json").read_text())
    (resources,) = scenario["resources"].values()
    # Consul relies on its own bootstrap to normalize paths.
    for listener in resources["listeners"].values():
        for chain in listener["filter_chains"]:
            for config in (one["typed_config"] for one in chain["filters"]):
                if "http_filters" in config:
                    config["normalize_path"] = True
    return scenario, resources


def by_segment(route):
    """Return the routes that match a prefix by whole path segments."""
    conditions = dict(route["match"])
    if (prefix := conditions.pop("prefix", "/")) == "/":
        return [route]
    paths = {"path": prefix}, {"prefix": f"{prefix}/"}
    return [route | {"match": conditions | path} for path in paths]


def differences_from(scenario, **how):
    (port,) = free_ports(1)
    settings = {"connect": {"enabled": True}, "ports": {"grpc": port}}
    settings |= scenario["config"]
    token = settings["acl"]["tokens"]["default"] = scenario["token"]
    ((proxy, resources),) = scenario["resources"].items()
    expected = json.loads(json.dumps(resources).replace("127.0.7.31", "127.0.0.1"))
    with run_agent(name="node1", settings=settings) as agent:
        compared = Compared(expected, trust_domain(agent), is_old=False)
        for request in scenario["requests"]:
            agent.request(*request)
        steered(port, proxy, compared.is_right, token=token, **how)
    return compared.differences


@pytest.mark.parametrize("node", ["", "pod"], ids=["on an agent", "agentless"])
def test_an_api_gateway(node):
    scenario, resources = captured("api-gateway")
    if node:
        service = {"Kind": "api-gateway", "Service": "edge"}
        body = {"Node": node, "Address": "127.0.0.2", "Service": service}
        scenario["requests"][-1] = ["PUT", "/v1/catalog/register", body]
    listeners = resources["listeners"]
    files = {"certificate_chain": "tls/shop.crt", "private_key": "tls/shop.key"}
    pair = {field: {"filename": path} for field, path in files.items()}
    (chain,) = listeners["db:0.0.0.0:5433"]["filter_chains"]
    context = chain["transport_socket"]["typed_config"]["common_tls_context"]
    (source,) = context["tls_certificate_sds_secret_configs"]
    resources["secrets"] = {source["name"]: {"tls_certificate": pair}}
    # These two follow pyconsul's other proxies.
    (chain,) = listeners["db:0.0.0.0:5432"]["filter_chains"]
    chain["filters"][0]["typed_config"]["stat_prefix"] = "upstream.db.default.dc1"
    for table in resources["routes"].values():
        table["validate_clusters"] = table["ignore_port_in_host_matching"] = True
        for host in table["virtual_hosts"]:
            host["routes"] = [new for old in host["routes"] for new in by_segment(old)]
    assert differences_from(scenario, node=node) == []


def test_a_sidecar_that_requires_tokens():
    scenario, resources = captured("jwt-intentions")
    corp, far = (request[2]["JSONWebKeySet"] for request in scenario["requests"][2:4])
    keys = '{"keys":[{"kty":"oct","alg":"HS256","k":"%s"}]}' % ("a" * 64)
    corp["Local"]["JWKS"] = base64.b64encode(keys.encode()).decode()
    trusted = {"TrustedCA": {"Filename": "ca.pem"}}
    far["Remote"]["JWKSCluster"] = {"TLSCertificates": trusted}
    # The key server is resolved and verified.
    cluster = resources["clusters"]["jwks_cluster_far"]
    cluster |= {"type": "STRICT_DNS", "dns_lookup_family": "V4_PREFERRED"}
    cluster["connect_timeout"] = "5s"
    socket = cluster["transport_socket"]["typed_config"]
    socket["sni"] = "far.example.com"
    socket["common_tls_context"] = {
        "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
        "validation_context": {
            "trusted_ca": {"filename": "ca.pem"},
            "match_subject_alt_names": [{"exact": "far.example.com"}],
        },
    }
    (listener,) = resources["listeners"].values()
    (chain,) = listener["filter_chains"]
    manager = chain["filters"][0]["typed_config"]
    authn, rbac, *others = manager["http_filters"]
    providers = authn["typed_config"]["providers"]
    providers["corp"]["local_jwks"]["inline_string"] = keys
    providers["far"]["remote_jwks"]["cache_duration"] = "300s"
    providers["far"]["remote_jwks"]["http_uri"]["timeout"] = "5s"
    for provider in providers.values():
        provider["clock_skew_seconds"] = 30
    # The rest is how pyconsul's sidecars differ without a JWT.
    rbac = json.loads(json.dumps(rbac).replace("//TRUSTDOMAIN", "//[^/]+"))
    manager["http_filters"] = [authn, rbac, *others]
    assert differences_from(scenario) == []


def test_a_terminating_gateway_checks_tokens():
    (port,) = free_ports(1)
    key_set = {"Remote": {"URI": "http://127.0.0.1:1/keys"}}
    allowed = {"Sources": [{"Name": "web", "Action": "allow"}]}
    entries = {
        ("service-defaults", "api"): {"Protocol": "http"},
        ("jwt-provider", "corp"): {"JSONWebKeySet": key_set},
        ("service-intentions", "api"): allowed
        | {"JWT": {"Providers": [{"Name": "corp"}]}},
        ("terminating-gateway", "exit"): {"Services": [{"Name": "api"}]},
    }
    settings = {"connect": {"enabled": True}, "ports": {"grpc": port}}
    with run_agent(name="node1", settings=settings) as agent:
        trust_domain(agent)
        for (kind, name), fields in entries.items():
            agent.request("PUT", "/v1/config", {"Kind": kind, "Name": name, **fields})
        gateway = {"Kind": "terminating-gateway", "Name": "exit", "Port": 1}
        agent.request("PUT", "/v1/agent/service/register", gateway)
        sent = steered(
            port, "exit", lambda envoy: envoy.resources["listeners"] and envoy
        )
    assert "jwks_cluster_corp" in sent.resources["clusters"]
    (listener,) = sent.resources["listeners"].values()
    assert listener.value.count(b"jwt_payload_corp") == 2  # The filter, and RBAC.
