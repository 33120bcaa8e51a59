"""Logins with an ``oidc`` auth method, and the responses that must not log in."""

import asyncio
import json
from urllib.parse import parse_qsl, urlsplit

import pytest
from auth_method_clusters import DISCOVERY, NEW, ROOT, cluster_with, login
from endpoints_pool import server
from oidc_providers import CLI_REDIRECT, CLIENT_ID, CLIENT_SECRET, StubProvider
from server_versions import CONSUL, EARLIER

from pyconsul.acl import oidc
from pyconsul.endpoints.authmethod.oidc_provider import EXCHANGES_MAX, OidcProviders
from pyconsul.endpoints.newer_fields import check_call
from pyconsul.endpoints.server_features import OlderServers
from pyconsul.http.bodies import decoding
from pyconsul.http.routes.acl_auth_methods import _OIDC_CALLBACK
from pyconsul.net.rpc.errors import error_from_text
from pyconsul.serf.member import MemberEvent
from pyconsul.state.features import stored_features
from pyconsul.types import gomsgpack
from pyconsul.types.acl import (
    ACLAuthMethod,
    ACLAuthMethodDeleteRequest,
    ACLAuthMethodSetRequest,
    ACLLogoutRequest,
    ACLOIDCAuthURLRequest,
    ACLOIDCCallbackRequest,
)
from pyconsul.types.errors import BadRequestError, ConsulError, TooManyRequestsError


class Logins:
    def __init__(self, provider):
        self.provider = provider

    def run(self, test, **config):
        async def main():
            given = self.provider.config | {"ClaimMappings": {"user": "who"}} | config
            self.cluster = await cluster_with("oidc", "${value.who}", given)
            await test()

        asyncio.run(main())

    async def start(self, **fields):
        fields = {"redirect_uri": CLI_REDIRECT, "client_nonce": "mine"} | fields
        args = ACLOIDCAuthURLRequest(auth_method="m", **fields)
        return (await self.cluster.ask("ACL.OIDCAuthURL", args)).value

    async def finish(self, state, code, client_nonce="mine", iss=None):
        args = ACLOIDCCallbackRequest(
            auth_method="m", state=state, code=code, client_nonce=client_nonce, iss=iss
        )
        return (await self.cluster.ask("ACL.OIDCCallback", args)).value

    async def approved(self, **changes):
        return self.provider.approve(await self.start(), **{"user": "web"} | changes)


@pytest.fixture
def logins():
    with StubProvider() as provider:
        yield Logins(provider)


def test_a_login_uses_pkce_and_its_code_works_once(logins):
    async def test():
        url = await logins.start(meta={"laptop": "seven"})
        query = dict(parse_qsl(urlsplit(url).query))
        assert query.items() >= {
            ("tenant", "a"),
            ("scope", "openid email"),
            ("acr_values", "mfa"),
            ("code_challenge_method", "S256"),
        }
        response = logins.provider.approve(url, user="web", acr="mfa")
        token = await logins.finish(*response)
        assert token.service_identities[0].service_name == "web"
        assert token.description == 'token created via login: {"laptop":"seven"}'
        assert logins.provider.token_requests[0][1]["code_verifier"] not in url
        with pytest.raises(ConsulError, match="already been used"):
            await logins.finish(*response)

    logins.run(test, OIDCScopes=["email"], OIDCACRValues=["mfa"])


def test_pending_logins_are_not_stored(logins, monkeypatch):
    async def test():
        first, second = await asyncio.gather(logins.approved(), logins.approved())
        proposed = []
        with monkeypatch.context() as patch:
            patch.setattr(logins.cluster.server.log, "propose", proposed.append)
            assert len({await logins.start() for _ in range(50)}) == 50
        assert proposed == []
        assert await logins.finish(*first) != await logins.finish(*second)

    logins.run(test)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"aud": "another-client"}, "not issued for OIDCClientID"),
        ({"aud": [CLIENT_ID, "b"], "azp": "b"}, "not issued for OIDCClientID"),
        ({"aud": [CLIENT_ID, "b"]}, "no authorized party"),
        ({"nonce": "another-login"}, "another login"),
        ({"iss": "http://127.0.0.1:1"}, "invalid issuer"),
        ({"exp": 1}, "expired"),
        ({"sub": ""}, "no subject"),
        ({"key": NEW}, "no known key"),
        ({"sub": "guest", "user": None}, "UserInfo is about another user"),
    ],
)
def test_an_invalid_id_token_is_rejected(logins, changes, message):
    async def test():
        with pytest.raises(ConsulError, match=message):
            await logins.finish(*await logins.approved(**changes))

    logins.run(test)


def test_a_state_works_only_for_its_own_login(logins, monkeypatch):
    async def rejected(message, *arguments):
        with pytest.raises(ConsulError, match=message):
            await logins.finish(*arguments)

    async def test():
        state, code = await logins.approved()
        await rejected("Invalid OIDC state", state, code, "not mine")
        for forged in "", "é", "A", state[:-4], state[:50] + state[:49:-1], state * 99:
            await rejected("Invalid OIDC state", forged, code)
        await rejected("Missing Code", state, "")
        assert logins.provider.token_requests == []
        await rejected("invalid_grant", (await logins.approved())[0], code)
        state, code = await logins.approved()
        changed = ACLAuthMethod(name="m", config=logins.provider.config)
        update = ACLAuthMethodSetRequest(auth_method=changed, token=ROOT)
        await logins.cluster.ask("ACL.AuthMethodSet", update)
        await rejected("Invalid OIDC state", state, code)
        monkeypatch.setattr(oidc, "LOGIN_TTL_S", -1)
        await rejected("Expired OIDC state", *await logins.approved())

    logins.run(test)


def test_invalid_requests_are_rejected(logins):
    async def test():
        with pytest.raises(ConsulError, match="not in the AllowedRedirectURIs"):
            await logins.start(redirect_uri=CLI_REDIRECT + "/other")
        with pytest.raises(ConsulError, match="the limit is 1024"):
            await logins.start(meta={"a": "b" * 1024})
        _, code = await logins.approved()
        with pytest.raises(ConsulError, match="accepts no bearer token"):
            await login(logins.cluster, logins.provider.grants[code][1])

    logins.run(test)


def test_concurrent_exchanges_are_limited(logins):
    async def test():
        response = await logins.approved()
        logins.cluster.server.oidc_providers._running = set(range(EXCHANGES_MAX))
        with pytest.raises(TooManyRequestsError):
            await logins.finish(*response)

    logins.run(test)


@pytest.mark.parametrize("secret", [CLIENT_SECRET, ""])
def test_a_client_without_basic_auth_and_claims_from_user_info(logins, secret):
    async def test():
        token = await logins.finish(*logins.provider.approve(await logins.start()))
        assert token.service_identities[0].service_name == "db"
        [(authorization, form)] = logins.provider.token_requests
        assert (authorization, form["client_id"]) == (None, CLIENT_ID)
        assert form.get("client_secret", "") == secret

    methods = {"token_endpoint_auth_methods_supported": ["client_secret_post", "none"]}
    logins.provider.pages[DISCOVERY] |= methods
    logins.provider.pages["/me"]["user"] = "db"
    logins.run(test, OIDCClientSecret=secret)


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"OIDCClientID": ""}, "'OIDCClientID' must be set"),
        ({"AllowedRedirectURIs": []}, "'AllowedRedirectURIs' must be set"),
        ({"AllowedRedirectURIs": ["/callback"]}, "is not a valid URL"),
        ({"BoundIssuer": "a"}, "'BoundIssuer' must not be set"),
        ({"JWTSupportedAlgs": ["HS256"]}, "Invalid supported algorithm"),
        ({}, "token_endpoint"),
    ],
)
def test_an_invalid_method_is_rejected(logins, config, message):
    del logins.provider.pages[DISCOVERY]["token_endpoint"]
    with pytest.raises(ConsulError, match=message):
        logins.run(None, **config)


@pytest.mark.parametrize("tags", [CONSUL, EARLIER])
def test_an_older_server_prevents_new_methods_and_logins(tags):
    older = OlderServers(tuple)
    older.on_members(MemberEvent(kind="join", members=[server(2, **tags)]))
    creation = ACLAuthMethodSetRequest(auth_method=ACLAuthMethod(type="oidc"))
    for call in ("AuthMethodSet", creation), ("OIDCAuthURL", ACLOIDCAuthURLRequest()):
        with pytest.raises(ConsulError, match=r'An OIDC auth method .* "n2" runs'):
            check_call(older, f"ACL.{call[0]}", call[1])


def test_a_rollback_is_possible_after_the_methods_are_deleted(logins):
    async def test():
        state = logins.cluster.server.state
        assert [kept.loss for kept in stored_features(state)] == [
            "the OIDC auth methods"
        ]
        deletion = ACLAuthMethodDeleteRequest(auth_method_name="m", token=ROOT)
        await logins.cluster.ask("ACL.AuthMethodDelete", deletion)
        assert stored_features(state) == []

    logins.run(test)


def test_a_state_works_once_even_with_a_new_code(logins):
    async def test():
        async def again(url):
            return await logins.finish(*logins.provider.approve(url, user="web"))

        url = await logins.start()
        results = await asyncio.gather(again(url), again(url), return_exceptions=True)
        assert "already been used" in str(results[1])
        await logins.cluster.ask(
            "ACL.Logout", ACLLogoutRequest(token=results[0].secret_id)
        )
        with pytest.raises(ConsulError, match="already been used"):
            await again(url)

        await again(url := await logins.start())
        logins.cluster.server.oidc_providers = OidcProviders()  # as on a new leader
        with pytest.raises(ConsulError, match="already been used"):
            await again(url)
        assert len(logins.provider.token_requests) == 2

    logins.run(test)


@pytest.mark.parametrize("is_announced", [True, False])
def test_a_code_goes_only_to_the_provider_that_issued_it(logins, is_announced):
    async def test():
        url = logins.provider.url
        for wrong in ["https://other.example", f"{url}/"] + [""] * is_announced:
            with pytest.raises(ConsulError, match=r"has the issuer \(iss\)"):
                await logins.finish(*await logins.approved(), iss=wrong)
        assert logins.provider.token_requests == []
        for right in [url, None] + [""] * (not is_announced):
            assert await logins.finish(*await logins.approved(), iss=right)

    discovery = logins.provider.pages[DISCOVERY]
    discovery["authorization_response_iss_parameter_supported"] = is_announced
    logins.run(test)


def test_the_authentication_class_must_be_a_configured_one(logins):
    async def test():
        for claims in ({}, {"acr": "password"}, {"acr": ["mfa"]}, {"acr": "mf"}):
            with pytest.raises(ConsulError, match="not in OIDCACRValues"):
                await logins.finish(*await logins.approved(**claims))
        claims = {"acr": "key", "aud": [CLIENT_ID, "b"], "azp": CLIENT_ID}
        assert await logins.finish(*await logins.approved(**claims))

    logins.run(test, OIDCACRValues=["mfa", "key"])


@pytest.mark.parametrize("given", [{}, {"Iss": ""}, {"Iss": "a"}])
def test_an_empty_issuer_reaches_the_leader_as_empty(given):
    fields = decoding.decode(json.dumps(given).encode(), _OIDC_CALLBACK, "")
    sent = gomsgpack.encode(decoding.build(fields, ACLOIDCCallbackRequest))
    assert gomsgpack.decode(sent, ACLOIDCCallbackRequest).iss == given.get("Iss")


async def is_bad_request(login, text):
    """Return whether a login fails with status 400, also through another agent."""
    with pytest.raises(ConsulError, match=text) as raised:
        await login
    assert type(error_from_text(str(raised.value))) is BadRequestError
    return isinstance(raised.value, BadRequestError)


@pytest.mark.parametrize("is_announced", [True, False])
def test_a_method_can_require_the_announced_issuer(logins, is_announced):
    async def test():
        login = logins.finish(*await logins.approved())
        if is_announced:
            assert await is_bad_request(login, "Missing Iss: .*OIDCRequireIss")
            assert logins.provider.token_requests == []
        else:
            assert await login
        assert await logins.finish(*await logins.approved(), iss=logins.provider.url)

    discovery = logins.provider.pages[DISCOVERY]
    discovery["authorization_response_iss_parameter_supported"] = is_announced
    logins.run(test, OIDCRequireIss=True)


def test_an_invalid_code_or_id_token_is_a_bad_request(logins):
    async def test():
        for claims in ({"nonce": "x"}, {"azp": "x"}, {"iss": "x"}, {"exp": 5}):
            login = logins.finish(*await logins.approved(**claims))
            assert await is_bad_request(login, "Invalid ID token: ")
        state, _ = await logins.approved()
        assert await is_bad_request(logins.finish(state, "wrong"), "Invalid Code: ")

    logins.run(test)
