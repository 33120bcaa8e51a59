"""Traffic through a real Envoy that runs as an API gateway, with ACLs enabled."""

import base64
import contextlib
import http.client
import itertools
import json
import random
import re
import socket
import ssl
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import jwt
import pytest
from certificates import server_files
from mesh_proxies.real_envoy import ENVOY, PASSING, envoys, fetch, wait_for_response
from polling import eventually
from running_agent import RunningAgent, free_port
from scale import scaled
from sds_server import sds_server

pytestmark = pytest.mark.skipif(not ENVOY.exists(), reason="Envoy is not installed")

ROOT = "0d1f3c1a-0000-4000-8000-00000000aaaa"
ACL = f"""acl {{ enabled = true, default_policy = "deny"
    tokens {{ initial_management = "{ROOT}", default = "{ROOT}" }} }}"""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1

    def do_GET(self):
        if self.path == "/hold":
            self.server.holding.set()
            self.server.released.wait(60)
        parts = self.server.name, self.path, self.headers["x-added"]
        body = " ".join(filter(None, parts)).encode()
        self.send_response(502 if self.path == "/fail" else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format, *args):
        pass


def to(*names, **fields):
    return {"Services": [{"Name": name} for name in names], **fields}


def path(value, how="prefix"):
    return {"Path": {"Match": how, "Value": value}}


def inline(files):
    return {
        "Certificate": Path(files.cert_file).read_text(),
        "PrivateKey": Path(files.key_file).read_text(),
    }


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    directory = tmp_path_factory.mktemp("gateway")
    with contextlib.ExitStack() as stack:
        agent = RunningAgent(directory, "-dev", f"-hcl={ACL}", "-log-level=debug")
        stack.callback(agent.stop)
        eventually(lambda: agent.request("GET", "/v1/acl/token/self")[0] == 200)

        (directory / "root").write_text(ROOT)

        def write(kind, name, **fields):
            agent.put("/v1/config", {"Kind": kind, "Name": name, **fields})

        holding, released = threading.Event(), threading.Event()
        start = stack.enter_context(
            envoys(directory, f"127.0.0.1:{agent.ports['http']}")
        )
        for name, protocol in (("web", "http"), ("canary", "http"), ("db", "tcp")):
            app = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
            app.name, app.holding, app.released = name, holding, released
            threading.Thread(
                target=app.serve_forever, args=(0.01,), daemon=True
            ).start()
            stack.callback(app.shutdown)
            write("service-defaults", name, Protocol=protocol)
            allowed = [{"Name": "edge", "Action": "allow"}]
            write("service-intentions", name, Sources=allowed)
            sidecar = {"Port": free_port(), "Address": "127.0.0.1", "Checks": [PASSING]}
            service = {"Name": name, "Port": app.server_port}
            connect = {"Connect": {"SidecarService": sidecar}}
            agent.put("/v1/agent/service/register", service | connect)
            start(f"-sidecar-for={name}", f"-token-file={directory / 'root'}")
        files = server_files(directory, "dc1", "dc2", "dc3", "dc4")
        write("inline-certificate", "shop", **inline(files[0]))
        write("inline-certificate", "other", **inline(files[2]))
        disk = {"Certificate": files[3].cert_file, "PrivateKey": files[3].key_file}
        write("file-system-certificate", "disk", **disk)
        ports = {name: free_port() for name in ("plain", "secure", "sql", "disk")}
        pairs = {f"dc{at + 1}": (f.cert_file, f.key_file) for at, f in enumerate(files)}
        cluster = stack.enter_context(
            sds_server(
                "sds", {"dc1": pairs["dc1"], "dc2": pairs["dc2"], "dc3": pairs["dc3"]}
            )
        )
        write(
            "proxy-defaults",
            "global",
            Config={"envoy_extra_static_clusters_json": cluster},
        )
        certificates = {
            "secure": [{"Name": "shop"}, {"Name": "other"}],
            "disk": [{"Kind": "file-system-certificate", "Name": "disk"}],
        }
        listeners = [
            {
                "Name": name,
                "Port": port,
                "Protocol": "http" if name in ("plain", "secure") else "tcp",
                "TLS": {"Certificates": certificates.get(name)},
            }
            for name, port in ports.items()
        ]
        write("api-gateway", "edge", Listeners=listeners)

        def route(name, *rules, kind="http-route", **fields):
            fields |= {"Rules": rules} if rules else {}
            write(kind, name, Parents=[{"Name": "edge"}], **fields)

        def listen(shared=None, **fields):
            """Write the gateway with one more listener, and return its port."""
            port = free_port()
            extra = {"Name": "extra", "Port": port, "Protocol": "http", **fields}
            write("api-gateway", "edge", Listeners=[*listeners, extra], **shared or {})
            return port

        route("any", to("web"))
        route("sql", kind="tcp-route", **to("db"))
        variables = {"TemplateVariables": {"Name": "edge"}}
        policies = [{"TemplateName": "builtin/api-gateway", **variables}]
        token = agent.put("/v1/acl/token", {"TemplatedPolicies": policies})["SecretID"]
        (directory / "token").write_text(token)
        start(
            *("-gateway=api", "-register", "-service=edge", "-address=127.0.0.1:1"),
            f"-grpc-addr=127.0.0.1:{agent.ports['grpc']}",
            f"-token-file={directory / 'token'}",
        )
        wait_for_response(ports["plain"], "/", "localhost", "web /")
        yield SimpleNamespace(
            agent=agent,
            write=write,
            route=route,
            listen=listen,
            token=token,
            files=files,
            holding=holding,
            released=released,
            **ports,
        )


def get(port, target, host, method="GET", **headers):
    with contextlib.closing(
        http.client.HTTPConnection("127.0.0.1", port, 10)
    ) as client:
        client.request(method, target, headers={"Host": host, **headers})
        response = client.getresponse()
        return response.read().decode() or response.status, response.headers


def connect(mesh, port, name):
    """Return a connection that accepts only a certificate for ``name``."""
    context = ssl.create_default_context(cafile=mesh.files[0].ca_file)
    client = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    client.connect()
    client.sock = context.wrap_socket(client.sock, server_hostname=name)
    client.auto_open = False
    return client


def request(client):
    client.request("GET", "/")
    return client.getresponse().read().decode()


def serves(mesh, port, name, body):
    try:
        with contextlib.closing(connect(mesh, port, name)) as client:
            return request(client) == body
    except OSError:
        return False


def test_the_most_specific_match_of_a_host_applies(mesh):
    tester = {"Headers": [{"Match": "suffix", "Name": "user", "Value": "@test"}]}
    query = {"Query": [{"Match": "regex", "Name": "v", "Value": "[2-9]"}]}
    mesh.route(
        "shop",
        to("web", Matches=[path("/a")]),
        to("canary", Matches=[path("/a") | tester, path("/a") | query]),
        to("canary", Matches=[path("/a/b", "exact"), path("/p") | {"Method": "get"}]),
        to(Matches=[path("/closed")]),
        Hostnames=["Shop.example.com"],
    )
    host = "shop.example.com"
    wait_for_response(mesh.plain, "/a/b", host, "canary /a/b")
    assert fetch(mesh.plain, "/a/bc", f"{host}:{mesh.plain}") == "web /a/bc"
    assert get(mesh.plain, "/a", host, user="x@test")[0] == "canary /a"
    assert fetch(mesh.plain, "/a?v=2", host) == "canary /a?v=2"
    assert fetch(mesh.plain, "/a?v=1", host) == "web /a?v=1"
    assert fetch(mesh.plain, "/p", host) == "canary /p"
    assert get(mesh.plain, "/p", host, "DELETE")[0] == 404
    assert fetch(mesh.plain, "/closed", host) == "500"
    assert fetch(mesh.plain, "/a/b", "other.example.com") == "web /a/b"


def test_weights_rewrites_and_headers(mesh):
    own = {"Filters": {"Headers": [{"Set": {"x-added": "new"}}]}}
    rule = {
        "Matches": [path("/v1/")],
        "Filters": {"URLRewrite": {"Path": "/"}},
        "ResponseFilters": {"Headers": [{"Add": {"x-gateway": "edge"}}]},
        "Services": [{"Name": "web", "Weight": 4}, {"Name": "canary", **own}],
    }
    mesh.route("split", rule, Hostnames=["split"])
    wait_for_response(mesh.plain, "/v1/x", "split", "canary /x new")
    counts = Counter(fetch(mesh.plain, "/v1/x", "split") for _ in range(200))
    assert counts.keys() == {"web /x", "canary /x new"}
    assert 10 <= counts["canary /x new"] <= 75  # 40, with a deviation of 5.7
    assert get(mesh.plain, "/v1/x", "split")[1]["x-gateway"] == "edge"


def test_a_service_with_the_weight_0_gets_no_requests(mesh):
    own = {"Filters": {"Headers": [{"Set": {"x-added": "new"}}]}}
    services = [{"Name": "web", "Weight": 0}, {"Name": "canary", "Weight": 1, **own}]
    mesh.route("parked", {"Services": services}, Hostnames=["parked"])
    wait_for_response(mesh.plain, "/", "parked", "canary / new")
    assert {fetch(mesh.plain, "/", "parked") for _ in range(30)} == {"canary / new"}


@pytest.mark.parametrize(("how", "other"), [("exact", "canary"), ("present", "web")])
def test_invert_negates_a_header_match(mesh, how, other):
    header = {"Match": how, "Name": "outside", "Value": "yes", "Invert": True}
    rules = to("canary", Matches=[{"Headers": [header]}]), to("web")
    mesh.route(f"not-{how}", *rules, Hostnames=[how])
    wait_for_response(mesh.plain, "/", how, "canary /")
    assert get(mesh.plain, "/", how, outside="yes")[0] == "web /"
    assert get(mesh.plain, "/", how, outside="no")[0] == f"{other} /"


@pytest.mark.parametrize("protocol", ["http2", "grpc"])
def test_a_listener_for_http2_serves_http_routes_and_offers_h2(mesh, protocol):
    port = mesh.listen(Protocol=protocol, TLS={"Certificates": [{"Name": "shop"}]})
    name = "server.dc1.consul"
    eventually(lambda: serves(mesh, port, name, "web /"))
    context = ssl.create_default_context(cafile=mesh.files[0].ca_file)
    context.set_alpn_protocols(["h2", "http/1.1"])
    with context.wrap_socket(socket.socket(), server_hostname=name) as client:
        client.connect(("127.0.0.1", port))
        assert client.selected_alpn_protocol() == "h2"


REWRITES = [  # The table of the Gateway API, and then its neighbors.
    ("/foo/bar", "/foo", "/xyz", "/xyz/bar"),
    ("/foo/bar", "/foo", "/xyz/", "/xyz/bar"),
    ("/foo/bar", "/foo/", "/xyz", "/xyz/bar"),
    ("/foo/bar", "/foo/", "/xyz/", "/xyz/bar"),
    ("/foo", "/foo", "/xyz", "/xyz"),
    ("/foo/", "/foo", "/xyz", "/xyz/"),
    ("/foo/bar", "/foo", "", "/bar"),
    ("/foo/", "/foo", "", "/"),
    ("/foo", "/foo", "", "/"),
    ("/foo/", "/foo", "/", "/"),
    ("/foo", "/foo", "/", "/"),
    ("/foo?a=/b", "/foo/", "/", "/?a=/b"),
    ("/foo/bar?a", "/", "/xyz", "/xyz/foo/bar?a"),
    ("/foo/bar", "/foo", "xyz", "/xyz/bar"),
    ("/foobar", "/foo", "/xyz", None),
    ("/foo../admin", "/foo", "/xyz/", None),
]


def test_prefixes_and_rewrites_follow_the_gateway_api(mesh):
    rules = [
        to(
            "web",
            Matches=[
                path(prefix)
                | {"Headers": [{"Match": "exact", "Name": "case", "Value": str(at)}]}
            ],
            Filters={"URLRewrite": {"Path": rewrite}},
        )
        for at, (_, prefix, rewrite, _) in enumerate(REWRITES)
    ]
    rules += [
        to("web", Matches=[path("/e/")]),
        to("canary", Matches=[path("/e", "exact")]),
    ]
    mesh.route("table", *rules, Hostnames=["table"])
    wait_for_response(mesh.plain, "/e", "table", "canary /e")
    for at, (target, *_, expected) in enumerate(REWRITES):
        result = get(mesh.plain, target, "table", case=str(at))[0]
        assert result == (f"web {expected}" if expected else 404), REWRITES[at]


def condition(mesh, kind, name, type_):
    status = mesh.agent.get(f"/v1/config/{kind}/{name}")["Status"]
    listed = [item for item in status["Conditions"] or () if item["Type"] == type_]
    return listed[0] if listed else {}


def delete(mesh, kind, name):
    assert mesh.agent.request("DELETE", f"/v1/config/{kind}/{name}")[0] == 200


def test_a_retired_service_fails_only_its_own_requests(mesh):
    mesh.write("service-defaults", "old", Protocol="http")
    split = [{"Name": "old"}, {"Name": "web", "Weight": 2}, {"Name": "canary"}]
    rules = (
        to("old", Matches=[path("/old")]),
        {"Matches": [path("/split")], "Services": split},
    )
    mesh.route("retire", *rules, to("web"), Hostnames=["retire"])
    mesh.route("only-old", to("old", Matches=[path("/only")]), Hostnames=["retire"])
    wait_for_response(mesh.plain, "/only", "retire", "503")  # It has no instance.
    delete(mesh, "service-defaults", "old")

    def is_reported():
        assert fetch(mesh.plain, "/", "retire") == "web /"
        assert fetch(mesh.plain, "/only", "retire") in ("503", "500")
        return condition(mesh, "http-route", "retire", "ResolvedRefs")

    eventually(is_reported)
    assert 'service "old" has the protocol "tcp"' in is_reported()["Message"]
    wait_for_response(mesh.plain, "/old", "retire", "500")
    counts = Counter(fetch(mesh.plain, "/split", "retire") for _ in range(200))
    assert counts.keys() == {"500", "web /split", "canary /split"}
    assert 15 <= counts["500"] <= 85  # 50, with a deviation of 6.1
    assert condition(mesh, "http-route", "only-old", "Accepted")["Status"] == "False"
    assert fetch(mesh.plain, "/only", "retire") == "500"
    mesh.write("service-defaults", "old", Protocol="http")
    wait_for_response(mesh.plain, "/old", "retire", "503")
    eventually(lambda: not is_reported())


def test_a_second_tcp_route_does_not_take_the_port(mesh):
    wait_for_response(mesh.sql, "/", "localhost", "db /")
    mesh.route("second", kind="tcp-route", **to("nobody"))
    eventually(lambda: condition(mesh, "tcp-route", "second", "Bound"))
    message = condition(mesh, "tcp-route", "second", "Bound")["Message"]
    assert 'already serves the route "sql"' in message
    port = mesh.listen()  # Its port shows that Envoy has the later configuration.
    wait_for_response(port, "/", "localhost", "web /")
    assert fetch(mesh.sql, "/") == "db /"
    delete(mesh, "tcp-route", "second")


def test_a_deleted_certificate_closes_only_the_port_that_has_no_other(mesh):
    port = mesh.listen(TLS={"Certificates": [{"Name": "other"}]})
    eventually(lambda: serves(mesh, port, "server.dc3.consul", "web /"))
    delete(mesh, "inline-certificate", "other")
    wait_for_response(port, "/", "localhost", "ConnectionRefusedError")
    eventually(
        lambda: condition(mesh, "api-gateway", "edge", "Accepted")["Status"] == "False"
    )
    eventually(lambda: not serves(mesh, mesh.secure, "server.dc3.consul", "web /"))
    assert serves(mesh, mesh.secure, "server.dc1.consul", "web /")
    assert fetch(mesh.plain, "/") == "web /"
    mesh.write("inline-certificate", "other", **inline(mesh.files[2]))
    eventually(lambda: serves(mesh, port, "server.dc3.consul", "web /"))


SECRET = b"s" * 32


def needs(name, **claims):
    listed = [{"Path": [key], "Value": value} for key, value in claims.items()]
    return {"JWT": {"Providers": [{"Name": name, "VerifyClaims": listed}]}}


def test_tokens_are_checked_by_listener_and_rule(mesh):
    key = {
        "kty": "oct",
        "alg": "HS256",
        "k": base64.urlsafe_b64encode(SECRET).decode().rstrip("="),
    }
    keys = {
        "Local": {
            "JWKS": base64.b64encode(json.dumps({"keys": [key]}).encode()).decode()
        }
    }
    mesh.write("jwt-provider", "corp", JSONWebKeySet=keys)
    down = {"Remote": {"URI": f"http://127.0.0.1:{free_port()}/keys"}}
    mesh.write("jwt-provider", "down", Issuer="down", JSONWebKeySet=down)
    rules = [
        to("canary", Matches=[path(f"/{name}")], Filters=filters)
        for name, filters in {
            "admin": needs("corp", role="admin"),
            "down": needs("down"),
            "gone": needs("gone"),
        }.items()
    ]
    mesh.route("jwt", *rules, to("web"), Hostnames=["jwt"])
    port = mesh.listen(Default=needs("corp", role="user", team="a"))

    def ask(port, target, secret=SECRET, **claims):
        token = jwt.encode({"iss": "corp", "exp": time.time() + 3600} | claims, secret)
        return get(port, target, "jwt", Authorization=f"Bearer {token}")[0]

    eventually(lambda: ask(port, "/", role="user", team="a") == "web /")
    eventually(lambda: ask(mesh.plain, "/admin", role="admin") == "canary /admin")
    assert get(mesh.plain, "/", "jwt")[0] == "web /"
    status, headers = get(mesh.plain, "/admin/x", "jwt")
    assert (status, headers["www-authenticate"]) == (401, "Bearer")
    assert get(mesh.plain, "/x/../admin", "jwt")[0] == 401
    assert ask(mesh.plain, "/admin", role=["x", "admin"]) == "canary /admin"
    assert ask(mesh.plain, "/admin", role="user") == 403
    assert ask(mesh.plain, "/admin", b"x" * 32, role="admin") == 401
    assert ask(mesh.plain, "/admin", role="admin", exp=1) == 401
    assert ask(mesh.plain, "/down", iss="down") == ask(mesh.plain, "/gone") == 401
    assert "gone" in condition(mesh, "http-route", "jwt", "ResolvedRefs")["Message"]
    # A rule replaces the listener's claim with the same path, and keeps the other.
    assert get(port, "/", "jwt")[0] == 401
    assert ask(port, "/admin", role="admin", team="a") == "canary /admin"
    assert (
        ask(port, "/admin", role="admin")
        == ask(port, "/", role="admin", team="a")
        == 403
    )

    port = mesh.listen(Override=needs("corp", role="root"))
    eventually(lambda: ask(port, "/admin", role="root") == "canary /admin")
    assert ask(port, "/admin", role="admin") == 403
    # A route for any host adds its requirement to that of the named host.
    teams = [to("canary", Matches=[path("/admin/x")], Filters=needs("corp", team="b"))]
    mesh.route("teams", *teams)
    shared = mesh.listen()
    eventually(lambda: ask(shared, "/admin/x", role="admin") == 403)
    assert ask(shared, "/admin/x", role="admin", team="b") == "canary /admin/x"
    assert ask(shared, "/admin/x", team="b") == 403
    assert get(shared, "/admin/x", "jwt")[0] == 401
    delete(mesh, "http-route", "teams")
    delete(mesh, "jwt-provider", "corp")
    eventually(lambda: ask(shared, "/admin", role="admin") == 401)
    delete(mesh, "http-route", "jwt")
    wait_for_response(mesh.listen(), "/", "jwt", "web /")


def test_no_typo_port_or_broader_rule_gets_around_a_jwt_requirement(mesh):
    def adding(value, prefix):
        headers = [{"Set": {"x-added": value}}]
        return to("web", Matches=[path(prefix)], Filters={"Headers": headers})

    rules = adding("%NOPE%", "/bad"), adding("%PROTOCOL%", "/good")
    mesh.route("typo", *rules, Hostnames=["strict"])
    writes = to("web", Matches=[path("/") | {"Method": "POST"}], Filters=needs("gone"))
    mesh.route("strict", to("canary"), writes, Hostnames=["strict"])
    eventually(lambda: get(mesh.plain, "/", "strict:443", "POST")[0] == 401)
    assert fetch(mesh.plain, "/", "strict:443") == "canary /"
    assert fetch(mesh.plain, "/bad", "strict") == "500"
    assert fetch(mesh.plain, "/good", "strict") == "web /good HTTP/1.1"
    for name in ("typo", "strict"):
        delete(mesh, "http-route", name)


CONDITIONS = {
    "": {},
    "query": {"Query": [{"Match": "present", "Name": "q"}]},
    "header": {"Headers": [{"Match": "present", "Name": "x-h"}]},
    "get": {"Method": "GET"},
    "put": {"Method": "PUT"},
}
"""Conditions of a rule, in ascending precedence. Requests for /a/b have the header."""


def is_allowed(own, inherited, target, claims):
    """Decide as the manual does. A rule has a path, match type, condition and claim."""

    def matches(rule):
        value, how, condition, _ = rule
        holds = {"query": "?q" in target, "header": "/a/b" in target, "put": False}
        if not holds.get(condition, True):
            return False
        pattern = value.rstrip("/") + "(/.*)?" if how == "prefix" else value
        return re.fullmatch(pattern, target.partition("?")[0])

    def rank(rule):
        return (
            len(rule[0].rstrip("/")),
            rule[1] == "exact",
            [*CONDITIONS].index(rule[2]),
        )

    serving = max(filter(matches, own), key=rank)
    more = [
        r for r in inherited if matches(r) and (serving[3] or rank(r) > rank(serving))
    ]
    return all(claim in claims for *_, claim in (serving, *more) if claim)


def test_envoy_enforces_the_jwt_rules_of_generated_routes(mesh):
    secret = base64.urlsafe_b64encode(SECRET).decode().rstrip("=")
    keys = json.dumps({"keys": [{"kty": "oct", "alg": "HS256", "k": secret}]})
    local = {"JWKS": base64.b64encode(keys.encode()).decode()}
    mesh.write("jwt-provider", "corp", JSONWebKeySet={"Local": local})
    literal = [*itertools.product(("/a", "/a/b", "/a/b/c.js"), ("prefix", "exact"))]
    patterns = [(".*[.]js", "regex"), ("/a.*", "regex")]
    targets = "/", "/a", "/a?q", "/ab", "/a/b", "/a/b/c.js", "/a/b/c.js?q", "/c.js"

    def generated(rng, count, claims):
        return [
            (*one, rng.choice(["", "", *CONDITIONS]), rng.choice(claims))
            for one in rng.sample(literal + patterns, count)
        ]

    def written(value, how, condition, claim):
        filters = needs("corp", **{claim: "1"}) if claim else {}
        return to(
            "web", Matches=[path(value, how) | CONDITIONS[condition]], Filters=filters
        )

    def passes(port, host, target, claims):
        token = jwt.encode({"iss": "corp"} | dict.fromkeys(claims, "1"), SECRET)
        headers = {"Authorization": f"Bearer {token}"} if claims else {}
        headers |= {"x-h": "1"} if "/a/b" in target else {}
        return str(get(port, target, host, **headers)[0]).startswith("web /")

    port = None
    for seed in range(scaled(12, 200, quick=3)):
        rng, host = random.Random(seed), f"host-{seed}"
        own = generated(rng, 3, ["x", "y", None])
        own += [("/", "prefix", "", None), ("/ready", "exact", "", "x")]
        inherited = generated(rng, 2, "xy")
        # Patterns on both sides can deny more requests, but must not allow more.
        is_exact = not all("regex" in str(rules) for rules in (own, inherited))
        mesh.route("wide", *itertools.starmap(written, inherited))
        marker = to("canary", Matches=[path("/marker")])
        mesh.route("named", marker, *itertools.starmap(written, own), Hostnames=[host])
        port = port or mesh.listen()
        wait_for_response(port, "/marker", host, "canary /marker")
        eventually(lambda port=port, host=host: passes(port, host, "/ready", "x"))
        for request in itertools.product(targets, ("", "x", "y", "xy")):
            expected = is_allowed(own, inherited, *request)
            if is_exact or not expected:
                passed = passes(port, host, *request)
                assert passed == expected, (own, inherited, request)
    mesh.route(
        "wide",
        written("/a/b-é c", "prefix", "", "y"),
        written("/a/b", "prefix", "", "x"),
    )
    mesh.route(
        "named", marker, to("web"), written("/c", "exact", "", "x"), Hostnames=["java"]
    )
    wait_for_response(port, "/marker", "java", "canary /marker")
    eventually(lambda: passes(port, "java", "/c", "x"))
    for target in ("/a/b;p/c", "/a;p/b", "/d/..;/a/b", "/;/a/b", "/c;p?q"):
        allowed = [passes(port, "java", target, claims) for claims in ("", "y", "xy")]
        assert allowed == [False, False, True], target
    for target in ("/;session", "/a;p", "/a/bc;p", "/c;p/d", "/d?/..;/"):
        assert passes(port, "java", target, ""), target
    for name in ("wide", "named"):
        delete(mesh, "http-route", name)
    delete(mesh, "jwt-provider", "corp")


def test_a_named_host_inherits_the_jwt_rules_of_its_services(mesh):
    mesh.route("jwt", to("web", Matches=[path("/admin")], Filters=needs("gone")))
    address = {"Set": {"x-added": "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%"}}
    mesh.route("same", to("web", Filters={"Headers": [address]}), Hostnames=["same"])
    mesh.route("other", to("canary"), Hostnames=["other"])
    wait_for_response(mesh.plain, "/admin", "other", "canary /admin")
    assert fetch(mesh.plain, "/", "same") == "web / 127.0.0.1"
    assert fetch(mesh.plain, "/admin", "same") == "401"
    for name in ("jwt", "same", "other"):
        delete(mesh, "http-route", name)


def test_a_required_authorizer_in_the_entry_of_a_gateway_applies(mesh):
    config = {"HttpService": {"Target": {"Service": {"Name": "nobody"}}}}
    guard = {
        "Name": "builtin/ext-authz",
        "Required": True,
        "Arguments": {"Config": config},
    }
    mesh.write("service-defaults", "edge", EnvoyExtensions=[guard])
    wait_for_response(mesh.plain, "/", "localhost", "403")
    delete(mesh, "service-defaults", "edge")
    wait_for_response(mesh.plain, "/", "localhost", "web /")
    wait_for_response(mesh.sql, "/", "localhost", "db /")


def test_a_lua_script_runs_on_the_gateway(mesh):
    script = 'function envoy_on_request(h) h:headers():add("x-added", "lua") end'
    arguments = {"ProxyType": "api-gateway", "Listener": "outbound", "Script": script}
    extension = {"Name": "builtin/lua", "Required": True, "Arguments": arguments}
    body = {"Kind": "service-defaults", "Name": "edge", "EnvoyExtensions": [extension]}
    path = f"/v1/config?token={mesh.token}"
    status, text = mesh.agent.request("PUT", path, body)[:2]
    assert (status, "mesh:write" in text) == (403, True)
    mesh.agent.put("/v1/config", body)
    wait_for_response(mesh.plain, "/", "localhost", "web / lua")
    assert fetch(mesh.sql, "/") == "db /"
    delete(mesh, "service-defaults", "edge")
    wait_for_response(mesh.plain, "/", "localhost", "web /")


def test_header_size_and_upstream_limits(mesh):
    big = {"x-big": "a" * 3000}
    limits = {"Defaults": {"MaxConcurrentRequests": 1}}
    mesh.route("limits", to("canary"), Hostnames=["limits"])
    port = mesh.listen(limits, MaxRequestHeadersKB=2)
    wait_for_response(port, "/", "limits", "canary /")
    assert get(port, "/", "limits", **big)[0] == "Request Header Fields Too Large"
    eventually(lambda: get(mesh.plain, "/", "limits", **big)[0] == "canary /")
    with ThreadPoolExecutor(1) as pool:
        held = pool.submit(fetch, port, "/hold", "limits")
        try:
            assert mesh.holding.wait(60)
            assert fetch(port, "/", "limits") == "503"
        finally:
            mesh.released.set()
        assert held.result() == "canary /hold"

    check = {"MaxFailures": 1, "MaxEjectionPercent": 100}
    service = {"Name": "canary", "Limits": {"PassiveHealthCheck": check}}
    mesh.route("limits", {"Services": [service]}, Hostnames=["limits"])
    mesh.route("after", to(), to("web", Matches=[path("/x")]), Hostnames=["after"])
    wait_for_response(port, "/", "after", "500")
    assert [fetch(port, "/fail", "limits") for _ in range(2)] == ["502", "503"]
    delete(mesh, "http-route", "limits")
    mesh.listen()


def test_tls_defaults_and_sds_certificates(mesh):
    def sds(name, **fields):
        return {"SDS": {"CertResource": name, **fields}}

    own = {"Services": [{"Name": "web", "TLS": sds("dc3")}]}
    mesh.route("sni", own, Hostnames=["server.dc3.consul"])
    shared = {"TLS": sds("dc1", ClusterName="sds") | {"TLSMaxVersion": "TLSv1_2"}}
    port = mesh.listen(shared, TLS=sds("dc2"))
    eventually(lambda: serves(mesh, port, "server.dc2.consul", "web /"))
    assert serves(mesh, port, "server.dc3.consul", "web /")
    eventually(lambda: serves(mesh, mesh.plain, "server.dc1.consul", "web /"))
    with contextlib.closing(connect(mesh, port, "server.dc2.consul")) as client:
        assert client.sock.version() == "TLSv1.2"
    delete(mesh, "http-route", "sni")

    port = mesh.listen({"TLS": {"Enabled": True}}, Hostname="mesh.example.com")
    root = mesh.agent.get("/v1/connect/ca/roots")["Roots"][0]["RootCert"]
    context = ssl.create_default_context(cadata=root)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT

    def has_mesh_certificate():
        with socket.create_connection(("127.0.0.1", port), 10) as plain:
            context.wrap_socket(plain, server_hostname="mesh.example.com").close()
        return True

    eventually(has_mesh_certificate)
    mesh.listen()
    wait_for_response(mesh.plain, "/", "localhost", "web /")


def test_certificate_files_are_read_again_after_a_move(mesh, tmp_path):
    eventually(lambda: serves(mesh, mesh.disk, "server.dc4.consul", "db /"))
    old, new = mesh.files[3], inline(mesh.files[1])
    for field, target in (("Certificate", old.cert_file), ("PrivateKey", old.key_file)):
        (tmp_path / field).write_text(new[field])
        (tmp_path / field).replace(target)
    eventually(lambda: serves(mesh, mesh.disk, "server.dc2.consul", "db /"))


def test_a_certificate_changes_without_a_failed_request(mesh):
    eventually(lambda: serves(mesh, mesh.secure, "server.dc3.consul", "web /"))
    with contextlib.closing(connect(mesh, mesh.secure, "server.dc1.consul")) as client:
        mesh.write("inline-certificate", "shop", **inline(mesh.files[1]))

        def has_changed():
            assert request(client) == "web /"
            assert serves(mesh, mesh.secure, "localhost", "web /")
            return serves(mesh, mesh.secure, "server.dc2.consul", "web /")

        eventually(has_changed)
        assert has_changed()


def test_a_private_key_is_returned_only_by_the_config_api(mesh):
    key = inline(mesh.files[2])["PrivateKey"]
    entry = mesh.agent.get("/v1/config/inline-certificate/other")
    assert entry["PrivateKey"] == key
    line = key.splitlines()[1][10:30]
    assert line not in mesh.agent.output()
    assert line not in json.dumps(mesh.agent.get("/v1/agent/self"))
