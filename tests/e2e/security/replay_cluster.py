"""A server and a client agent, set up as a recording of ACL decisions describes.

``tests/data/permissions/README.md`` has the format.
"""

import asyncio
import base64
import contextlib
import datetime
import json
import re
import signal
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from string import punctuation
from urllib.parse import quote

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from mesh_proxies.light_envoy import LightEnvoy
from polling import until, until_async
from running_agent import RunningAgent, free_port

_APPLICATION_PORT = "18080"
"""The port of the recording's services. It is replaced with one that the test owns."""
_SAFE = punctuation.replace('"', "")


class _Application(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(429)  # The recorded agent had HTTP checks with a warning.
        self.send_header("Content-Length", "0")
        self.end_headers()

    def do_POST(self):
        self.do_GET()

    def log_message(self, *_):
        pass


def _pem_values():
    key = rsa.generate_private_key(65537, 2048)
    name = x509.Name.from_rfc4514_string("CN=replay.test")
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(1)
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), 1, now - day, now + 90 * day
    )
    pem = serialization.Encoding.PEM
    values = {
        "certificate": builder.sign(key, hashes.SHA256()).public_bytes(pem),
        "private_key": key.private_bytes(
            pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        ),
        "public_key": key.public_key().public_bytes(
            pem, serialization.PublicFormat.SubjectPublicKeyInfo
        ),
    }
    return {name: value.decode() for name, value in values.items()}


class ReplayCluster(contextlib.ExitStack):
    """Sends a recording's requests, and returns the results in its notation."""

    def __init__(self, recording, folder, kind=RunningAgent):
        super().__init__()
        self._recording, self._folder, self._kind = recording, folder, kind
        self._agents, self._connections = {}, {}
        self._values = _pem_values() | {
            name: str(uuid.uuid4()) for name in ("root", "lent")
        }
        self._secrets = {"root": self._values["root"]}
        self._words = {
            "<gossip-key>": base64.b64encode(uuid.uuid4().hex.encode()).decode(),
            "<k8s-jwt>": "MKk8sjwt",
            "<private_key>": self._values["private_key"].splitlines()[2],
            "<root>": self._values["root"],
            "<lent>": self._values["lent"],
        }
        self._prepared = None
        """The case whose set-up is in place and unchanged."""

    def start(self):
        app = self.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), _Application))
        threading.Thread(target=app.serve_forever, daemon=True).start()
        self.callback(app.shutdown)
        self._app_port = str(app.server_port)
        self._start("s", "-dev")
        self._gossip = f"127.0.0.1:{self._agents['s'].ports['serf_lan']}"
        data_dir = self._folder / "c1"
        self._start("c", f"-data-dir={data_dir}", f"-retry-join={self._gossip}")
        self._create_tokens()
        self._wait_until("s", "health/node/c1", b"passing")
        self._wait_until("s", "catalog/node/c1", b'"lan"')
        self._snapshot = self._succeed("s", "GET", "snapshot")

    def _start(self, name, *flags):
        root, ports = self._values["root"], pairwise(iter(free_port, None))
        exposed = next(port for port, following in ports if following == port + 1)
        tokens = {"agent": root} | ({} if name == "c" else {"initial_management": root})
        settings = {
            "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
            "connect": {"enabled": True},
            "disable_update_check": True,
            "enable_debug": True,
            "encrypt": self._words["<gossip-key>"],
            "log_level": "info",
            "performance": {"raft_multiplier": 1},
            "ports": {
                "grpc_tls": -1 if name == "c" else free_port(),
                "expose_min_port": exposed,
                "expose_max_port": exposed + 1,
            },
            "telemetry": {"prometheus_retention_time": "1m"},
            "ui_config": {"enabled": True},
        }
        file = self._folder / f"{name}.json"
        file.write_text(json.dumps(settings))
        flags = (*flags, f"-config-file={file}")
        agent = self._agents[name] = self._kind(self._folder, *flags, node=f"{name}1")
        self.callback(agent.stop, signal.SIGKILL)
        self._connections[name] = agent.connection(60)
        self.callback(self._connections[name].close)
        self._wait_until(name, "acl/token/self", b"SecretID")
        self._wait_until(name, "connect/ca/roots", b"RootCert")

    def _create_tokens(self):
        lent = {"Policies": [{"Name": "global-management"}], "SecretID": "@lent@"}
        self._succeed("s", "PUT", "acl/token", lent)
        for number, (name, given) in enumerate(self._recording["tokens"].items()):
            if given is None:
                self._secrets[name] = ""
                continue
            if given and isinstance(given, str):
                policy = {"Name": f"policy-{number}"}
                self._succeed("s", "PUT", "acl/policy", policy | {"Rules": given})
                given = {"Policies": [policy]}
            body = {"AccessorID": f"acc00000-0000-4000-8000-{number:012}"}
            token = self._succeed("s", "PUT", "acl/token", body | (given or {}))
            self._secrets[name] = json.loads(token)["SecretID"]

    # -- requests

    def _filled(self, text):
        text = text.replace(_APPLICATION_PORT, self._app_port)
        text = re.sub(r"(?<=^agent/join/)[^?]+", lambda _: self._gossip, text)
        return re.sub(
            r"@(\w+)@", lambda found: json.dumps(self._values[found[1]])[1:-1], text
        )

    def _send(self, agent, method, path, body=None, token="root"):
        path = self._filled(path)
        path = quote(path if path.startswith("/") else f"/v1/{path}", _SAFE)
        if body is not None and not isinstance(body, bytes):
            text = body if isinstance(body, str) else json.dumps(body)
            body = self._filled(text).encode()
        secret = self._secrets[token]
        connection = self._connections[agent]
        headers = {"X-Consul-Token": secret} if secret else {}
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return response.status, response.read()

    def _succeed(self, agent, method, path, body=None, name=""):
        status, data = self._send(agent, method, path, body)
        assert status == 200, (method, path, status, data)
        if name:
            saved = json.loads(data)
            self._values[name] = saved.get("AccessorID") or saved["ID"]
            if "SecretID" in saved:
                self._words[f"<{name}-secret>"] = saved["SecretID"]
        return data

    def _wait_until(self, agent, path, content):
        until(lambda: content in self._send(agent, "GET", path)[1], path)

    # -- writes

    def write(self, case, token):
        """Return the result of a write, which starts from the case's set-up."""
        if self._prepared is not case:
            self._prepare(case)
        method, path = case["request"].split(" ", 1)
        agent = "c" if case.get("on") == "client" else "s"
        status, data = self._send(agent, method, path, case.get("body"), token)
        if status == 403 or (status == 409 and b"Permission denied" in data):
            return "denied"
        self._prepared = None
        return str(status)

    def _prepare(self, case):
        self._reset()
        area, setups = case["case"].split()[0], self._recording["write_setup"]
        steps = [*setups["catalog"]] if area == "keys" else []
        for step in (*steps, *setups[area], *case.get("before", ())):
            self._succeed("c" if area == "agent" else "s", *step)
        self._prepared = case

    def _reset(self):
        for kind in ("service", "check"):
            # Deregistering a service also removes its sidecar.
            while listed := json.loads(self._succeed("c", "GET", f"agent/{kind}s")):
                self._succeed("c", "PUT", f"agent/{kind}/deregister/{min(listed)}")
        self._succeed("s", "PUT", "snapshot", self._snapshot)

    # -- reads

    def prepare_reads(self):
        """Peer with a second cluster, run the set-up, and configure the proxies."""
        self._start("p", "-dev", "-datacenter=dc2")
        self._succeed("s", "POST", "peering/token", {"PeerName": "pending"})
        token = self._succeed("s", "POST", "peering/token", {"PeerName": "far"})
        body = json.loads(token) | {"PeerName": "near"}
        until(lambda: self._send("p", "POST", "peering/establish", body)[0] == 200)
        self._wait_until("s", "peering/far", b"ACTIVE")
        for step in self._recording["read_setup"]:
            self._succeed(*step)
        services = json.loads(self._succeed("c", "GET", "agent/services"))
        for service_id, service in sorted(services.items()):
            if service.get("Proxy", {}).get("Expose", {}).get("Checks"):
                asyncio.run(self._configure_proxy(service_id))

    async def _configure_proxy(self, proxy):
        """Request a proxy's listeners, upon which the agent exposes its checks."""
        _, envoy = await asyncio.get_running_loop().create_connection(
            lambda: LightEnvoy(proxy, self._values["root"]),
            "127.0.0.1",
            self._agents["c"].ports["grpc"],
        )
        await until_async(lambda: envoy.resources["listeners"], 60, 0.02)
        envoy.close()
        await asyncio.sleep(0)

    def read(self, case, token):
        """Return a read's status, and the recording's words that its body contains."""
        agent = "c" if case.get("on") == "client" else "s"
        status, data = self._send(agent, "GET", case["get"], token=token)
        text = data.decode(errors="replace")
        words = [word for word in self._recording["words"] if self._shows(text, word)]
        return " ".join([str(status), *sorted(words if status == 200 else ())])

    def _shows(self, text, word):
        if word.startswith("<"):
            return self._words[word] in text
        return word in text and re.search(
            rf"(?<![\w-]){re.escape(word)}(?![\w-])", text
        )
