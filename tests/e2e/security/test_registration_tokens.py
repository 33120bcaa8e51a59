"""The tokens in a registration's body: errors, outages and stored registrations."""

import pytest

from pyconsul.testing import run_agent, run_cluster
from pyconsul_client import ApiError

ROOT = "11111111-2222-3333-4444-555555555555"
UNKNOWN = "99999999-2222-3333-4444-555555555555"
REGISTER = "/v1/agent/service/register"
WEB = 'service "web" { policy = "write" }'
TTL = {"TTL": "1h"}


def with_sidecar(token):
    return {
        "Name": "web",
        "Connect": {"SidecarService": {"Token": token, "Check": TTL}},
    }


def denial(agent, body, token):
    with pytest.raises(ApiError) as caught:
        agent.request("PUT", REGISTER, body, token=token)
    assert caught.value.status == 403
    return str(caught.value)


def test_a_denial_names_the_token_in_the_body_and_registers_nothing():
    with run_cluster(1, 1, token=ROOT) as cluster:
        (client,) = cluster.clients
        narrow = client.create_token(WEB)
        own = client.request("GET", "/v1/acl/token/self", token=narrow)["AccessorID"]
        assert (
            f"token with AccessorID '{own}' lacks permission 'service:write' on "
            '"web-sidecar-proxy" (the Token that syncs "web-sidecar-proxy")'
        ) in denial(client, with_sidecar(narrow), ROOT)
        body = {"Name": "web", "Check": TTL | {"Token": UNKNOWN}}
        text = 'ACL not found (the Token that syncs check "service:web")'
        assert text in denial(client, body, ROOT)
        assert client.request("GET", "/v1/agent/services") == {}


@pytest.mark.parametrize("down_policy", ["extend-cache", "deny"])
def test_a_token_that_no_server_can_verify_is_accepted(down_policy):
    settings = {
        "acl": {"down_policy": down_policy, "token_ttl": "1h"},
        "performance": {"rpc_hold_timeout": "50ms"},
    }
    with run_cluster(1, 1, token=ROOT, settings=settings) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        caller = server.create_token(WEB)
        syncs = server.create_token('service_prefix "web" { policy = "write" }')
        client.request("GET", "/v1/agent/services", token=caller)
        server.kill()
        body = {"Name": "web", "Token": syncs, "Check": TTL | {"Token": caller}}
        client.request("PUT", REGISTER, body, token=caller)
        # An unverified token does not replace the request's token.
        assert "web-sidecar-proxy" in denial(client, with_sidecar(syncs), caller)
        server.start()
        server.wait_for("/v1/catalog/service/web", seconds=100)


def test_registrations_load_although_their_token_is_unknown():
    with run_cluster(1, 1, token=ROOT) as cluster:
        (client,) = cluster.clients
        token = client.create_token(WEB)
        client.request("PUT", REGISTER, {"Name": "web", "Token": token})
        client.delete_token(token)
        client.restart(settings={"services": [{"name": "db", "token": UNKNOWN}]})
        assert client.request("GET", "/v1/agent/services").keys() == {"db", "web"}


def test_a_cached_denial_does_not_outlast_a_corrected_policy():
    with run_cluster(
        1, 1, token=ROOT, settings={"acl": {"token_ttl": "1h"}}
    ) as cluster:
        (client,) = cluster.clients
        body = {"Name": "web", "Token": UNKNOWN}
        assert "ACL not found" in denial(client, body, ROOT)
        policy = client.request("PUT", "/v1/acl/policy", {"Name": "web"})
        token = {"SecretID": UNKNOWN, "Policies": [{"Name": "web"}]}
        client.request("PUT", "/v1/acl/token", token)
        assert "lacks permission 'service:write'" in denial(client, body, ROOT)
        # The first rejection must not keep the token from other requests.
        assert client.request("GET", "/v1/agent/services", token=UNKNOWN) == {}
        client.request("PUT", f"/v1/acl/policy/{policy['ID']}", policy | {"Rules": WEB})
        client.request("PUT", REGISTER, body)
        client.wait_for("/v1/catalog/service/web", seconds=100)


def test_a_token_that_has_not_reached_the_secondary_is_accepted():
    acl = {"enable_token_replication": True, "tokens": {"replication": ROOT}}
    settings = {"datacenter": "dc2", "primary_datacenter": "dc1", "acl": acl}
    with run_agent(token=ROOT) as primary:
        settings["retry_join_wan"] = [f"127.0.0.1:{primary.ports['serf_wan']}"]
        with run_cluster(1, 1, token=ROOT, settings=settings) as secondary:
            (server,) = secondary.servers
            status = "/v1/acl/replication"
            server.wait_for(status, lambda seen: seen["ReplicatedTokenIndex"], 100)
            # An invalid token stops the replication.
            server.request("PUT", "/v1/agent/token/replication", {"Token": UNKNOWN})
            server.wait_for(status, lambda seen: seen.get("LastErrorMessage"), 100)
            token = primary.create_token(WEB)
            for agent in (server, *secondary.clients):
                agent.request("PUT", REGISTER, {"Name": "web", "Token": token})
                assert '"db"' in denial(agent, {"Name": "db", "Token": token}, ROOT)
                body = {"Name": "web", "Token": UNKNOWN}
                assert "ACL not found" in denial(agent, body, ROOT)


@pytest.mark.parametrize("has_primary", [True, False])
def test_a_cached_local_token_gets_its_new_policy_in_a_secondary(has_primary):
    acl = {"enable_token_replication": True, "tokens": {"replication": ROOT}}
    acl["token_ttl"] = "1h"
    settings = {"datacenter": "dc2", "primary_datacenter": "dc1", "acl": acl}
    with run_agent(token=ROOT) as primary:
        primary.request("PUT", "/v1/acl/policy", {"Name": "web", "Rules": WEB})
        settings["retry_join_wan"] = [f"127.0.0.1:{primary.ports['serf_wan']}"]
        with run_cluster(1, 1, token=ROOT, settings=settings) as secondary:
            (server,), (client,) = secondary.servers, secondary.clients
            server.wait_for(
                "/v1/acl/replication",
                lambda seen: seen["ReplicatedTokenIndex"] and seen["ReplicatedIndex"],
                100,
            )
            token = server.request("PUT", "/v1/acl/token", {"Local": True})
            secret = token["SecretID"]
            client.request("GET", "/v1/agent/services", token=secret)  # Cache it.
            token["Policies"] = [{"Name": "web"}]
            server.request("PUT", f"/v1/acl/token/{token['AccessorID']}", token)
            if not has_primary:
                client.request("GET", "/v1/agent/services")  # Cache the caller.
                primary.kill()
            client.request("PUT", REGISTER, {"Name": "web", "Token": secret})
            if has_primary:
                assert '"db"' in denial(client, {"Name": "db", "Token": secret}, ROOT)
            client.wait_for("/v1/catalog/service/web", seconds=100)
