"""JWT requirements in intentions, enforced by real Envoys.

The default policy allows, under which a requirement becomes a rule that denies.
``test_agent_envoy_current.py`` has the rules for the other default policy.
"""

import base64
import contextlib
import http.client
import json
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import jwt
import pytest
from certificates import server_files
from cryptography.hazmat.primitives.asymmetric import ec
from mesh_proxies.real_envoy import ENVOY, PASSING, envoys
from polling import eventually
from running_agent import RunningAgent, free_port

pytestmark = pytest.mark.skipif(not ENVOY.exists(), reason="Envoy is not installed")

KEY, OTHER_KEY = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
KEYS = json.dumps(
    {"keys": [json.loads(jwt.algorithms.ECAlgorithm.to_jwk(KEY.public_key()))]}
).encode()
LOCAL = {"Local": {"JWKS": base64.b64encode(KEYS).decode()}}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1

    def do_GET(self):
        body = (
            KEYS if self.path == "/keys" else (self.headers["x-claims"] or "").encode()
        )
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format, *args):
        pass


def serve(stack, files=None, host="127.0.0.1"):
    server = stack.enter_context(ThreadingHTTPServer((host, 0), Handler))
    if files:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(files.cert_file, files.key_file)
        server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    stack.callback(server.shutdown)
    return server.server_port


def token(key=KEY, **claims):
    usual = {"iss": "corp", "aud": "shop", "exp": int(time.time()) + 3600}
    return jwt.encode(usual | claims, key, "ES256")


def required(*names, **fields):
    return {"JWT": {"Providers": [{"Name": name, **fields} for name in names]}}


class Mesh(SimpleNamespace):
    def write(self, kind, name, **fields):
        self.agent.put("/v1/config", {"Kind": kind, "Name": name, **fields})

    def get(self, path="/", bearer="", **headers):
        headers |= {"Authorization": f"Bearer {bearer}"} if bearer else {}
        client = http.client.HTTPConnection("127.0.0.1", self.port, timeout=10)
        with contextlib.closing(client):
            client.request("GET", path, headers=headers)
            response = client.getresponse()
            return response.status, response.read().decode()

    def status(self, path="/", bearer="", **headers):
        return self.get(path, bearer, **headers)[0]

    def allow(self, *permissions, **fields):
        """Write intentions, and wait until Envoy allows a path that only they name."""
        opened = {"Action": "allow", "HTTP": {"PathExact": f"/{time.monotonic_ns()}/"}}
        rest = {"Action": "deny", "HTTP": {"PathRegex": "/[0-9]+/"}}
        sources = [{"Name": "web", "Permissions": [opened, rest, *permissions]}]
        self.write("service-intentions", "api", Sources=sources, **fields)
        bearer = token()
        eventually(lambda: self.status("/0/", bearer) == 403)
        eventually(lambda: self.status(opened["HTTP"]["PathExact"], bearer) == 200)


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    directory = tmp_path_factory.mktemp("jwt")
    [public] = server_files(directory, "dc1")
    [private] = server_files(tmp_path_factory.mktemp("private"), "dc1")
    with contextlib.ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("SSL_CERT_FILE", public.ca_file)
            agent = RunningAgent(directory, "-dev")
        stack.callback(agent.stop)
        mesh = Mesh(agent=agent, port=free_port(), private_ca=private.ca_file)
        mesh.public, mesh.private = serve(stack, public), serve(stack, private)
        mesh.misnamed = serve(stack, public, "127.0.0.2")
        mesh.write("proxy-defaults", "global", Config={"protocol": "http"})
        start = stack.enter_context(
            envoys(directory, f"127.0.0.1:{agent.ports['http']}")
        )
        app, upstream = (
            serve(stack),
            {"DestinationName": "api", "LocalBindPort": mesh.port},
        )
        for name, proxy in (("api", {}), ("web", {"Upstreams": [upstream]})):
            sidecar = {"Port": free_port(), "Address": "127.0.0.1", "Checks": [PASSING]}
            connect = {"SidecarService": sidecar | {"Proxy": proxy}}
            service = {"Name": name, "Port": app, "Connect": connect}
            agent.put("/v1/agent/service/register", service)
            start(f"-sidecar-for={name}")
        corp = {"Issuer": "corp", "Audiences": ["shop"], "JSONWebKeySet": LOCAL}
        mesh.write(
            "jwt-provider", "corp", **corp, Forwarding={"HeaderName": "x-claims"}
        )
        yield mesh


def test_only_a_valid_token_is_accepted(mesh):
    mesh.allow(**required("corp"))
    status, payload = mesh.get("/", token(sub="ann"))
    assert (status, json.loads(base64.urlsafe_b64decode(payload + "=="))["sub"]) == (
        200,
        "ann",
    )
    header, _, signature = token().split(".")
    for invalid in (
        "",
        "text",
        token(exp=int(time.time()) - 45),
        token(OTHER_KEY),
        f"{header}.{token(sub='root').split('.')[1]}.{signature}",
        jwt.encode({"iss": "corp", "aud": "shop"}, None, "none"),
        token(iss="other"),
        token(aud="other"),
    ):
        assert mesh.status("/", invalid) == 403, invalid
    assert mesh.agent.run("intention", "check", "web", "api").stdout == "Denied\n"


def test_a_permission_requires_a_claim(mesh):
    role = [{"Path": ["perms", "role"], "Value": "admin"}]
    admin = {"Action": "allow", "HTTP": {"PathPrefix": "/admin"}}
    rest = {"Action": "allow", "HTTP": {"PathPrefix": "/"}}
    mesh.allow(admin | required("corp", VerifyClaims=role), rest)
    exact = "/v1/connect/intentions/exact?source=web&destination=api"
    read = mesh.agent.get(exact)
    mesh.agent.put(exact, read)
    assert mesh.agent.get(exact)["Permissions"] == read["Permissions"]
    assert mesh.status("/admin", token(perms={"role": "admin"})) == 200
    assert mesh.status("/admin", token(perms={"role": "guest"})) == 403
    assert mesh.status("/admin") == 403
    assert mesh.get("/public", **{"x-claims": "forged"}) == (200, "")


def test_remote_keys_count_only_from_a_verified_server(mesh):
    def remote(host, port, **ca):
        trust = {"JWKSCluster": {"TLSCertificates": {"TrustedCA": ca}}} if ca else {}
        retry = {"RetryPolicy": {"NumRetries": 0, "RetryPolicyBackOff": {}}}
        return {"Remote": {"URI": f"https://{host}:{port}/keys", **trust, **retry}}

    key_sets = {
        "system": (200, remote("127.0.0.1", mesh.public)),
        "own-ca": (200, remote("localhost", mesh.private, Filename=mesh.private_ca)),
        "unknown-ca": (403, remote("127.0.0.1", mesh.private)),
        "wrong-host": (403, remote("127.0.0.2", mesh.misnamed)),
        "no-keys": (403, {"Local": {"JWKS": base64.b64encode(b"{}").decode()}}),
    }
    permissions = []
    for name, (_, key_set) in key_sets.items():
        cookie = [{"Cookie": {"Name": name}}]
        mesh.write("jwt-provider", name, JSONWebKeySet=key_set, Locations=cookie)
        allowed = {"Action": "allow", "HTTP": {"PathExact": f"/{name}"}}
        permissions.append(allowed | required(name))
    mesh.allow(*permissions)
    for name, (status, _) in key_sets.items():
        assert mesh.status(f"/{name}", Cookie=f"{name}={token()}") == status, name
        assert mesh.status(f"/{name}", Cookie=f"{name}={token(OTHER_KEY)}") == 403
    assert "all tokens of JWT provider no-keys are denied" in mesh.agent.output()
