"""A deletion that finds nothing fails, and the client library takes that as done."""

import pytest
from intro_tokens import authorization
from secured_agent import MANAGEMENT, SecuredAgent

from pyconsul_client import ApiError, SyncClient

UNKNOWN_ID = "0badc0de-0000-4000-8000-00000000dead"
REGISTER, DEREGISTER = "/v1/agent/service/register", "/v1/agent/service/deregister"
PROXY = {
    "Name": "web-sidecar-proxy",
    "Kind": "connect-proxy",
    "Port": 81,
    "Proxy": {"DestinationServiceName": "web"},
}


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    agent = SecuredAgent(tmp_path_factory.mktemp("secured"), "-dev")
    try:
        agent.eventually("/v1/acl/token/self", bool)
        yield agent
    finally:
        agent.stop()


def client_of(agent, **options):
    return SyncClient(f"127.0.0.1:{agent.ports['http']}", **options)


@pytest.mark.parametrize("kind", ["service", "check"])
def test_an_agent_without_acls_reports_an_unknown_id(agent, kind):
    agent.put(
        f"/v1/agent/{kind}/register",
        {"ID": "a-1", "Name": "a"} | ({"TTL": "1h"} if kind == "check" else {}),
    )
    status, text = agent.request("PUT", f"/v1/agent/{kind}/deregister/a")
    assert (status, text.startswith(f'Unknown {kind} ID "a"')) == (404, True)
    with client_of(agent) as client:
        deregister = getattr(client.agent, f"deregister_{kind}")
        assert [deregister("a-1"), deregister("a-1")] == [True, False]


def test_an_unknown_service_fails_the_command_after_the_others(agent, tmp_path):
    file = tmp_path / "services.hcl"
    file.write_text('services = [{ name = "gone" }, { name = "web", id = "web-1" }]')
    agent.put(REGISTER, {"ID": "web-1", "Name": "web"})
    done = agent.run("services", "deregister", str(file))
    assert (done.returncode, done.stdout) == (1, "Deregistered service: web-1\n")
    assert 'Unknown service ID "gone"' in done.stderr
    assert "web-1" not in agent.get("/v1/agent/services")


def test_a_separate_proxy_is_deregistered_separately(agent):
    """Without this, the second call of a correct cleanup would get status 404."""
    agent.put(REGISTER, {"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}})
    agent.put(REGISTER, PROXY)
    for name in ("web", "web-sidecar-proxy"):
        assert agent.request("PUT", f"{DEREGISTER}/{name}")[0] == 200


@pytest.mark.parametrize(
    "kind", ["token", "policy", "role", "binding rule", "auth method"]
)
def test_an_unknown_acl_object_gets_status_404(secured, kind):
    path = f"/v1/acl/{kind.replace(' ', '-')}/{UNKNOWN_ID}"
    assert secured.request("DELETE", path) == (404, f"Cannot find {kind} to delete")


def test_the_client_library_repeats_a_cleanup_but_not_a_revocation(secured):
    with client_of(secured, token=MANAGEMENT) as client:
        policy = client.acl.policy.create({"Name": "old"})
        assert [client.acl.policy.delete(policy.id) for _ in "12"] == [True, False]
        with pytest.raises(ApiError, match="404"):
            client.acl.token.delete(UNKNOWN_ID)
    with (
        client_of(secured, token=UNKNOWN_ID) as client,
        pytest.raises(ApiError, match="403"),
    ):
        client.acl.policy.delete(policy.id)


def test_a_deletion_in_another_case_is_reported_as_done(secured):
    accessor = secured.put("/v1/acl/token", {})["AccessorID"]
    keys = authorization()["authorization"]["static"]["jwt_validation_pub_keys"]
    method = {"JWTValidationPubKeys": keys}
    secured.put(
        "/v1/acl/auth-method", {"Name": "gitLab", "Type": "jwt", "Config": method}
    )
    for words in (
        ("token", f"-accessor-id={accessor.upper()}"),
        ("auth-method", "-name=GitLab"),
    ):
        first, second = (secured.run("acl", words[0], "delete", words[1]) for _ in "12")
        assert ("deleted successfully" in first.stdout, first.stderr) == (True, "")
        assert (second.returncode, second.stdout) == (1, "")
        assert "404 (Cannot find" in second.stderr


def test_a_token_without_acl_access_learns_nothing(secured):
    weak, other = (secured.new_token('mesh = "read"') for _ in "12")
    accessor = secured.get(f"/v1/acl/token/self?token={other}")["AccessorID"]
    errors = {
        secured.run("acl", "token", "delete", f"-token={weak}", f"-id={given}").stderr
        for given in (other, accessor, UNKNOWN_ID)
    }
    assert len(errors) == 1
    assert "403" in errors.pop()


def test_a_deletion_by_the_secret_shows_the_accessor(secured):
    token = secured.put("/v1/acl/token", {})
    status, text = secured.request("DELETE", f"/v1/acl/token/{token['SecretID']}")
    assert status == 500
    assert token["AccessorID"] in text
    assert token["SecretID"] not in text
