"""Logging out deletes the token of a single sign-on, or shows why it could not."""

import httpx
from oidc_providers import shared_stub

from pyconsul.testing import run_cluster

SETTINGS = {"ui_config": {"enabled": True}, "performance": {"rpc_hold_timeout": "50ms"}}


def sign_on(agent):
    """Return the cookies of a new single sign-on."""
    provider, url = shared_stub(), f"{agent.url}/ui/"
    with httpx.Client(base_url=url, headers={"Referer": url}, trust_env=False) as http:
        start = http.get("sso.html?method=sso&root=./")
        state, code = provider.approve(start.headers["Location"])
        http.get("sso.html", params={"state": state, "code": code})
        return dict(http.cookies)


def log_out(agent, cookies):
    sent = "; ".join(f"{name}={value}" for name, value in cookies.items())
    response = httpx.post(
        f"{agent.url}/ui/log-in.html",
        data={"form": "f", "token": ""},
        headers={"Cookie": f"{sent}; consul-ui-form=f", "Origin": agent.url},
        trust_env=False,
        timeout=60,
    )
    lines = response.headers.get_list("Set-Cookie")
    assert {x.partition("=")[0] for x in lines if "Max-Age=0" in x} == {*cookies}
    return response


def test_only_a_token_that_stays_valid_causes_an_error():
    with run_cluster(1, 1, settings=SETTINGS, token="root") as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        uris = {"AllowedRedirectURIs": [f"{client.url}/ui/oidc/callback"]}
        method = {"Name": "sso", "Type": "oidc", "Config": shared_stub().config | uris}
        server.request("PUT", "/v1/acl/auth-method", method)
        rule = {"AuthMethod": "sso", "BindType": "service", "BindName": "web"}
        server.request("PUT", "/v1/acl/binding-rule", rule)

        cookies = sign_on(client)
        assert log_out(client, cookies).status_code == 303
        assert server.request("GET", "/v1/acl/tokens?authmethod=sso") == []
        assert log_out(client, cookies).status_code == 303  # As after its expiration

        cookies = sign_on(client)
        server.kill()
        response = log_out(client, cookies)
        assert response.status_code >= 500
        assert f"{cookies['consul-ui-sso']} could not be deleted" in response.text
        assert cookies["consul-ui-token"] not in response.text
        assert "Log out" not in response.text
