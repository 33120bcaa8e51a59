"""Each of Consul's request fields has an effect, is rejected, or is in the manual.

A body field has an effect if changing its value changes what the real handler passes to
the servers or the agent, and the code behind the handler reads the changed attribute.
``test_api_reference.py`` checks on a running agent that the parameters are read.
"""

import asyncio
import json
import re
from contextlib import closing, contextmanager
from functools import cache
from itertools import chain
from unittest.mock import MagicMock

import msgspec
import pytest
from consul_names import ROOT, inventory, listed_as_ignored

from generators.endpoints import endpoints
from pyconsul.acl.authorizer import ALLOW_ALL
from pyconsul.endpoints.connect.ca_vault import Vault
from pyconsul.http.app import HttpApp
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes import acl
from pyconsul.http.routes.all import add_agent_routes, build_routes
from pyconsul.http.routing import Request, parse_query
from pyconsul.mesh import settings
from pyconsul.types.errors import ConsulError

CONSUL = inventory("requests", "endpoints")
VALUES = ("7s", True, False, 7, ["a"], [7], {"a": "b"}, {"a": ["b"]})
"""Each field accepts one of these values, unless the inventory gives another."""
UUID = "11111111-2222-3333-4444-555555555555"
SPIFFE_ID = "spiffe://a.consul/ns/default/dc/dc1/svc/web"
AGENT_CALLS = (
    "authorize",
    "register_check",
    "register_service",
    "update_ttl",
    "set_token",
)


class PassedOn(BaseException):
    """Stops a handler at its first call, and carries that call's arguments."""


def intercept(*args, **options):
    raise PassedOn(*(one for one in (*args, *options.values()) if not callable(one)))


@contextmanager
def intercepted_app():
    options = HttpOptions(acl_enabled=True)
    routes, agent = build_routes(options), MagicMock()
    agent.get_authorizer = lambda token: ALLOW_ALL
    agent.configure_mock(**dict.fromkeys(AGENT_CALLS, intercept))
    add_agent_routes(routes, agent)
    app = HttpApp(MagicMock(call=intercept), routes, options)
    with closing(asyncio.new_event_loop()) as loop:
        app.run = loop.run_until_complete
        yield app


@pytest.fixture(scope="module")
def app():
    with intercepted_app() as made:
        yield made


@cache
def described():
    return {str(endpoint): endpoint for endpoint in endpoints()}


@cache
def attributes_read():
    """Return the attributes that the code behind the HTTP handlers reads."""
    names = set()
    for path in (ROOT / "server/pyconsul").rglob("*.py"):
        if not {"cli", "ui", "net"} & {*path.relative_to(ROOT).parts}:
            names.update(re.findall(r"\.([a-z_0-9]+)", path.read_text("utf-8")))
    return names


def with_field(body, path, value):
    """Return ``body`` with a nested field set, or removed if ``value`` is ``None``."""
    if not path:
        return value
    if path[0] == "[]":
        return [with_field(None, path[1:], value)]
    result = dict(body or {})
    inner = with_field(result.pop(path[0], None), path[1:], value)
    return result if inner is None else result | {path[0]: inner}


def outcome(app, endpoint, field, value):
    """Send the endpoint's example with one changed field to its handler."""
    example = re.sub(r"\$[A-Z_]+", UUID, re.sub(r"\$\w+_JSON", '""', endpoint.example))
    target, _, text = example.partition(" ")
    path, _, query = target.partition("?")
    steps = re.findall(r"\w+|\[]", field)
    body = json.dumps(with_field(json.loads(text or "{}"), steps, value)).encode()
    route, argument = app.routes.find(path)
    request = Request(app, endpoint.method, path, parse_query(query.encode()), {})
    request.route, request.argument = route, argument
    request.body, request.body_length = body, len(body)

    async def respond():
        result = route.handlers[endpoint.method](request)
        return await result if asyncio.isfuture(result) else result

    try:
        response = app.run(respond())
    except PassedOn as call:
        return call.args
    except ConsulError as error:
        return str(error)
    return (response.body,) if response.status == 200 else response.body.decode()


def changed(one, other, attribute=""):
    """Yield the innermost attributes in which two values differ."""
    if isinstance(one, msgspec.Struct) and type(one) is type(other):
        for name in one.__struct_fields__:
            yield from changed(getattr(one, name), getattr(other, name), name)
    elif isinstance(one, list | tuple) and len(one) == len(other or ()) > 0:
        for pair in zip(one, other, strict=True):
            yield from changed(*pair, attribute)
    elif one != other:
        yield attribute


def is_handled(app, endpoint, name):
    if name.startswith("?"):
        return name[1:] in endpoint.parameter_names()
    field, _, example = name.partition("=")
    first = None
    for value in (None, example or "a", *VALUES, "passing", SPIFFE_ID):
        result = outcome(app, endpoint, field, value)
        if isinstance(result, str):
            if re.search(rf"{field.split('.')[-1]}\b.* not supported", result):
                return True
        elif first is None:
            first = result
            assert first == outcome(app, endpoint, field, value), "not deterministic"
        elif any(not one or one in attributes_read() for one in changed(first, result)):
            return True
    return False


def ignored(app, name):
    return {one for one in CONSUL[name] if not is_handled(app, described()[name], one)}


@pytest.mark.parametrize("name", CONSUL)
def test_an_endpoint_ignores_only_what_the_manual_lists(name, app):
    assert name in described()
    assert ignored(app, name) == listed_as_ignored(name)


def test_the_ca_ignores_only_the_settings_that_the_manual_lists():
    def parsed(config):
        config = {"Address": "127.0.0.1:1", "Token": "t", "RootPKIPath": "p"} | config
        try:
            return settings.read_settings(config), Vault(config).identity
        except settings.SettingsError as error:
            return str(error)

    # AuthMethod applies only without a token.
    login = {"Type": "jwt", "Params": {"jwt": "j"}}
    assert parsed({"Token": "", "AuthMethod": login}) != parsed({"Token": ""})
    names = chain(*inventory("requests", "ca_providers").values())
    assert listed_as_ignored("connect.ca_config") == {
        key
        for key, _, value in (name.partition("=") for name in names)
        if parsed({key: value or "a"}) == parsed({}) and key != "AuthMethod"
    }


def test_vault_gets_the_namespace_of_the_root_only_for_the_pki_engine(monkeypatch):
    namespaces = {}

    def respond(method, path, body, headers, **options):
        namespaces[path] = headers["X-Vault-Namespace"]
        return 200, {}, b'{"data": {}}' if "auth" in path else b"-----BEGIN"

    monkeypatch.setattr("pyconsul.endpoints.connect.ca_vault.request", respond)
    config = {"Address": "127.0.0.1:1", "Token": "t", "RootPKIPath": "pki"}
    vault = Vault(config | {"Namespace": "a", "root_pki_namespace": "a/b"})
    vault.root("domain", settings.Settings())
    vault.renew_token()
    assert namespaces == {
        "/v1/pki/ca/pem": "a/b",
        "/v1/pki/ca_chain": "a/b",
        "/v1/auth/token/lookup-self": "a",
    }


@pytest.mark.parametrize("is_parsed", [False, True])
def test_a_handler_that_drops_the_bootstrap_secret_is_found(is_parsed, monkeypatch):
    def bootstrap(request):
        if is_parsed:
            acl.body_fields(request, acl._BOOTSTRAP, "Request")
        args = acl.ACLBootstrapRequest(**acl.write_options(request))
        return acl.write_one(request, "ACL.BootstrapTokens", args, acl.token_json)

    monkeypatch.setattr(acl, "bootstrap", bootstrap)
    with intercepted_app() as app:
        assert ignored(app, "PUT /v1/acl/bootstrap") == {"BootstrapSecret"}


def test_a_server_that_does_not_read_the_bootstrap_secret_is_found(app, monkeypatch):
    others = attributes_read() - {"bootstrap_secret"}
    monkeypatch.setitem(globals(), "attributes_read", lambda: others)
    assert ignored(app, "PUT /v1/acl/bootstrap") == {"BootstrapSecret"}
