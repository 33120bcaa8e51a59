"""The three tools obtain their own Consul token, from pyconsul and from Consul."""

from __future__ import annotations

import http.server
import json
import signal
import ssl
import sys
import threading
import time
import urllib.request
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import jwt
import psutil
import pytest
from certificates import server_files
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from real_consul import NewConsul, RealConsul, needs_consul, needs_new_consul
from real_vault import needs_vault
from running_agent import RunningAgent
from template_process import starter, until

MANAGEMENT = "5e7d1a52-0c1b-4f6e-9d3a-7b8c2e4f6a10"
KEY = ec.generate_private_key(ec.SECP256R1())
PUBLIC_KEY = (
    KEY.public_key()
    .public_bytes(
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    .decode()
)
RULES = 'key_prefix "" { policy = "write" } service "shop" { policy = "write" }'
TOOLS = ("pyconsul-template", "envconsul", "pyconsul-replicate")


class Cluster:
    """An agent with ACLs, and a role that can write keys."""

    def __init__(self, url):
        self.url = url
        until("ACLs", lambda: self.call("PUT", "acl/policy", Name="kv", Rules=RULES))
        role = {"Name": "kv", "Policies": [{"Name": "kv"}]}
        self.call("PUT", "acl/role", **role)

    def add_method(self, name, **fields):
        self.call("PUT", "acl/auth-method", Name=name, **fields)
        rule = {"AuthMethod": name, "BindType": "role", "BindName": "kv"}
        self.call("PUT", "acl/binding-rule", **rule)

    def call(self, method, path, data=None, **fields):
        data = json.dumps(fields).encode() if fields else data
        request = urllib.request.Request(
            f"{self.url}/v1/{path}", data, {"X-Consul-Token": MANAGEMENT}, method=method
        )
        try:
            with urllib.request.urlopen(request, timeout=30) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            error.close()
            raise

    def tokens(self, method="ci"):
        return self.call("GET", f"acl/tokens?authmethod={method}") or []


@contextmanager
def running(kind, folder):
    # Consul removes a service from the catalog only with the agent's token.
    agent_token = f'agent = "{MANAGEMENT}"' if kind is NewConsul else ""
    tokens = f'tokens {{ master = "{MANAGEMENT}" {agent_token} }}'
    acl = f'-hcl=acl {{ enabled = true default_policy = "deny" {tokens} }}'
    agent = kind(folder, "-dev", acl)
    try:
        yield Cluster(f"http://127.0.0.1:{agent.ports['http']}")
    finally:
        agent.stop()


@pytest.fixture(
    scope="module",
    params=[RunningAgent, pytest.param(NewConsul, marks=needs_new_consul)],
)
def cluster(request, tmp_path_factory):
    with running(request.param, tmp_path_factory.mktemp("agent")) as cluster:
        config = {"JWTValidationPubKeys": [PUBLIC_KEY]}
        cluster.add_method("ci", Type="jwt", Config=config, MaxTokenTTL="1m")
        yield cluster


def write_jwt(folder):
    claims = {"sub": "app", "iat": int(time.time()) - 5, "exp": int(time.time()) + 900}
    (folder / "jwt").write_text(jwt.encode(claims, KEY, "ES256") + "\n")


class Copier:
    """Runs a tool so that it copies the key ``in/value`` to where a test can see it."""

    def __init__(self, tool, folder, start, cluster, *flags):
        self.tool, self.folder, self.cluster = tool, folder, cluster
        cluster.call("PUT", "kv/in/value", b"0")
        (folder / "t.ctmpl").write_text('{{ key "in/value" }}')
        words = {
            "pyconsul-template": ["-template=t.ctmpl:out"],
            "envconsul": [
                *("-prefix=in", "-wait=0s", "-kill-signal=SIGTERM", "sh", "-c"),
                "printf $value >out; exec sleep 200",
            ],
            "pyconsul-replicate": [f"-prefix=in@dc1:{folder.name}", "-allow-loop"],
        }[tool]
        program = (str(Path(sys.executable).with_name(tool)),)
        flags += (f"-consul-addr={cluster.url}", "-log-level=info")
        self.process = start(*flags, *words, program=program)

    def copies(self, number):
        self.cluster.call("PUT", "kv/in/value", str(number).encode())
        if self.tool != "pyconsul-replicate":
            return self.process.wrote("out", str(number))
        path = f"kv/{self.folder.name}/value?raw"
        return until(path, lambda: self.cluster.call("GET", path) == number)


LOGIN = ("-consul-login-auth-method=ci", "-consul-login-bearer-token-file=jwt")


@pytest.mark.parametrize("tool", TOOLS)
def test_a_login_survives_a_reload_and_a_deletion_and_ends_with_the_tool(
    tmp_path, start, cluster, tool
):
    (tmp_path / "c.hcl").write_text(
        'consul { login { auth_method = "other" bearer_token_file = "other" '
        'datacenter = "dc1" meta = { app = "shop" } } }'
    )
    copier = Copier(tool, tmp_path, start, cluster, "-config=c.hcl", *LOGIN)
    copier.process.said("consul.login.bearer_token_file: jwt: no such file")
    write_jwt(tmp_path)
    copier.copies(1)
    [token] = cluster.tokens()
    assert "shop" in token["Description"]
    copier.process.send(signal.SIGHUP)
    copier.copies(2)
    assert cluster.tokens() == [token]
    cluster.call("DELETE", f"acl/token/{token['AccessorID']}")
    copier.copies(3)
    copier.copies(4)
    assert "ACL not found" not in copier.process.text()
    copier.process.end()
    assert cluster.tokens() == []
    assert (tmp_path / "jwt").read_text().strip() not in copier.process.text()


@pytest.mark.parametrize("tool", TOOLS)
def test_a_rejected_login_ends_a_single_run(tmp_path, start, cluster, tool):
    claims = {"sub": "app", "exp": int(time.time()) + 900}
    other_key = ec.generate_private_key(ec.SECP256R1())
    (tmp_path / "jwt").write_text(jwt.encode(claims, other_key, "ES256"))
    flags = ("-once", "-consul-retry-attempts=2", *LOGIN)
    process = Copier(tool, tmp_path, start, cluster, *flags).process
    assert process.process.wait(60) == 14
    assert "cannot log in to Consul" in process.text().splitlines()[-1]


def test_the_source_and_the_destination_have_their_own_logins(tmp_path, start, cluster):
    side = 'address = "%s" login { auth_method = "ci" bearer_token_file = "%s" }'
    (tmp_path / "c.hcl").write_text(
        f"source {{ {side % (cluster.url, 'jwt')} }}\n"
        f"destination {{ {side % (cluster.url, 'late')} }}"
    )
    write_jwt(tmp_path)
    copier = Copier(TOOLS[2], tmp_path, start, cluster, "-config=c.hcl")
    copier.process.said("logged in to Consul (source.login)")
    copier.process.said("destination.login.bearer_token_file: late: no such file")
    (tmp_path / "jwt").rename(tmp_path / "late")
    copier.copies(1)
    assert len(cluster.tokens()) == 2


@needs_vault
def test_a_single_run_waits_for_its_vault_role(tmp_path, vault, start):
    vault.ask("PUT", "sys/auth/late", type="jwt")
    vault.ask("PUT", "auth/late/config", jwt_validation_pubkeys=[PUBLIC_KEY])
    write_jwt(tmp_path)
    (tmp_path / "t.ctmpl").write_text('{{ (secret "kv2/app/db").Data.data.password }}')
    (tmp_path / "c.hcl").write_text(
        'auto_auth { method "jwt" { mount_path = "auth/late" max_backoff = "250ms" '
        'config = { role = "web" path = "jwt" } } } vault { retry { attempts = 200 } }'
    )
    flags = ("-once", "-config=c.hcl", "-template=t.ctmpl:out")
    process = start(*flags, VAULT_ADDR=vault.url)
    process.said('role "web" could not be found')
    role = {"role_type": "jwt", "user_claim": "sub", "bound_subject": "app"}
    vault.ask("PUT", "auth/late/role/web", token_policies="app", **role)
    assert process.process.wait(60) == 0, process.text()
    assert (tmp_path / "out").read_text() == "hunter2"


@pytest.mark.parametrize(
    "kind", [RunningAgent, pytest.param(RealConsul, marks=needs_consul)]
)
def test_a_kubernetes_login(tmp_path, start, kind):
    class Kubernetes(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            user = {"username": "system:serviceaccount:shop:web", "uid": "1"}
            fields = {"status": {"authenticated": True, "user": user}}
            fields |= {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview"}
            if self.command == "GET":
                fields = {"metadata": {"name": "web", "namespace": "shop", "uid": "1"}}
                fields |= {"apiVersion": "v1", "kind": "ServiceAccount"}
            body = json.dumps(fields).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_POST

    server_files(tmp_path, "dc1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    names = ("dc1-server-consul-0.pem", "dc1-server-consul-0-key.pem")
    context.load_cert_chain(*(tmp_path / name for name in names))
    write_jwt(tmp_path)
    with (
        running(kind, tmp_path) as cluster,
        http.server.ThreadingHTTPServer(("127.0.0.1", 0), Kubernetes) as server,
    ):
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            config = {
                "Host": f"https://127.0.0.1:{server.server_port}",
                "CACert": (tmp_path / "consul-agent-ca.pem").read_text(),
                "ServiceAccountJWT": (tmp_path / "jwt").read_text().strip(),
            }
            cluster.add_method("k8s", Type="kubernetes", Config=config)
            flags = ("-consul-login-auth-method=k8s", LOGIN[1])
            Copier(TOOLS[0], tmp_path, start, cluster, *flags).copies(1)
        finally:
            server.shutdown()


@needs_vault
def test_tokens_from_vault_expire_without_a_failed_request(
    tmp_path_factory, vault, consul
):
    """All tools run at once, because a token must pass its maximum TTL."""
    cluster = Cluster(consul.url)
    limits = {"consul_policies": ["kv"], "ttl": "6s", "max_ttl": "6s"}
    vault.ask("PUT", "consul/roles/tool", **limits)
    config = {"vault": {"address": vault.url, "token": vault.token}}
    with ExitStack() as stack:
        copiers = []
        for tool in TOOLS:
            folder = tmp_path_factory.mktemp("tool")
            (folder / "c.json").write_text(json.dumps(config))
            (folder / "c.hcl").write_text('consul { vault_path = "unused" }')
            start = stack.enter_context(contextmanager(starter)(folder))
            flags = (
                "-config=c.json",
                "-config=c.hcl",
                "-consul-vault-path=consul/creds/tool",
            )
            copiers.append(Copier(tool, folder, start, cluster, *flags))
        for copier in copiers:
            copier.copies(1)
        in_use = {
            t["AccessorID"] for t in cluster.tokens("") if "tool" in t["Description"]
        }
        assert len(in_use) >= len(TOOLS)
        until(
            "the expiry",
            lambda: in_use.isdisjoint(t["AccessorID"] for t in cluster.tokens("")),
        )
        for copier in copiers:
            copier.copies(2)
            assert "[ERR]" not in copier.process.text()
            assert "[WARN]" not in copier.process.text()


@needs_vault
def test_the_consul_token_and_the_secrets_share_one_vault_login(
    tmp_path, vault, consul, configure, start
):
    role = "auth/approle/role/single"
    vault.ask("PUT", role, role_id="single", token_policies="app", secret_id_num_uses=1)
    secret_id = vault.ask("PUT", f"{role}/secret-id")["data"]["secret_id"]
    config = configure(
        {"approle": {"role_id": "single", "secret_id": secret_id}},
        {"consul": {"address": consul.url, "vault_path": "consul/creds/long"}},
        out='{{ len nodes }} {{ (secret "kv2/app/db").Data.data.password }}',
    )
    start(config, "-once").process.wait(60)
    assert (tmp_path / "out").read_text() == "1 hunter2"


@needs_vault
@pytest.mark.parametrize("once", [False, True])
def test_a_shared_vault_login_is_revoked_last_and_not_after_a_single_run(
    tmp_path, vault, consul, configure, start, once
):
    def accessors():
        return set(vault.ask("GET", "auth/token/accessors?list=true")["data"]["keys"])

    rule = 'path "sys/leases/revoke" { capabilities = ["update"] }'
    vault.ask("PUT", "sys/policies/acl/revoke", policy=rule)
    role = "auth/approle/role/shared"
    vault.ask("PUT", role, role_id="shared", token_policies="app,revoke")
    secret_id = vault.ask("PUT", f"{role}/secret-id")["data"]["secret_id"]
    config = configure(
        {"approle": {"role_id": "shared", "secret_id": secret_id}},
        {"consul": {"address": consul.url, "vault_path": "consul/creds/long"}},
        out='{{ len nodes }} {{ (secret "consul/creds/long").Renewable }}',
    )
    before = accessors()
    process = start(
        config, "-vault-revoke-on-exit", "-log-level=info", *["-once"] * once
    )
    if once:
        assert process.process.wait(60) == 0
    else:
        process.wrote("out", "1 true")
        process.end()
        until("the revocation", lambda: accessors() <= before)
    assert len(accessors() - before) == once
    assert process.text().count("obtained a Vault token") == 1
    assert "[WARN]" not in process.text()


def test_a_registered_child_follows_the_token(tmp_path, start, cluster):
    def statuses():
        return [c["Status"] for c in cluster.call("GET", "health/checks/shop")]

    write_jwt(tmp_path)
    (tmp_path / "ready").touch()
    flags = ["-register-name=shop", "-register-drain=0s", "-register-interval=100ms"]
    flags += ["-register-check-command=test -f ready", "-register-ttl=3s"]
    process = Copier("envconsul", tmp_path, start, cluster, *flags, *LOGIN).process
    until("the registration", lambda: statuses() == ["passing"])
    [token] = cluster.tokens()
    cluster.call("DELETE", f"acl/token/{token['AccessorID']}")
    process.said("registered service shop", 2)
    (tmp_path / "ready").unlink()
    until("the failure in the catalog", lambda: statuses() == ["critical"])
    # Without the token, the agent could never remove a crashed instance.
    for child in psutil.Process(process.process.pid).children():
        with suppress(psutil.NoSuchProcess):
            child.kill()
    process.process.wait(60)
    until("the deregistration", lambda: statuses() == [])
