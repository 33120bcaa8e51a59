"""Runs pyconsul or Consul agents with ACLs, mutual TLS and gossip encryption.

Both programs get the same configuration file: a durable Raft log, the default policy
``deny``, and ``verify_server_hostname``. All listeners are on loopback addresses.
"""

from __future__ import annotations

import base64
import contextlib
import datetime
import http.client
import ipaddress
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Self

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from harness import unprivileged, wait_until

BASE_PORT = 26000
"""Agent ``n`` uses the ten ports from ``BASE_PORT + 10 * n``."""
ROOT_TOKEN = os.environ.get("BENCH_ROOT_TOKEN") or str(uuid.uuid4())
GOSSIP_KEY = os.urandom(32)
RULES = """
key_prefix "app/" { policy = "write" }
session_prefix "" { policy = "write" }
service_prefix "" { policy = "write" }
node_prefix "" { policy = "write" }
"""

Request = tuple[str, str, bytes | None]
"""An HTTP method, a path and a body."""


def cpu_s(pid: int) -> float:
    """Return the CPU time of a process and its threads, more precisely than ticks."""
    return time.clock_gettime((~pid << 3) | 2)  # This is clock_getcpuclockid(3).


def secret(number: int) -> str:
    """Return the secret of a token that ``SecuredAgent.create_tokens`` creates."""
    return f"{number:08x}{ROOT_TOKEN[8:]}"


def put(path: str, body: Any) -> Request:
    """Return a PUT request with a JSON body."""
    return "PUT", path, json.dumps(body).encode()


def exit_on_sigterm() -> None:
    """Turn SIGTERM into an exception, so that ``with`` blocks stop their agents."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))


@contextlib.contextmanager
def certificates() -> Iterator[Path]:
    """Yield a directory with ca.pem, server.pem, server.key, client.pem, client.key.

    The keys use P-256, like the keys that ``consul tls`` creates.
    """
    now = datetime.datetime.now(datetime.UTC)
    ca_key = ec.generate_private_key(ec.SECP256R1())

    def name_of(text: str) -> x509.Name:
        return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, text)])

    def sign(name: str, key: Any, extension: x509.ExtensionType) -> bytes:
        builder = x509.CertificateBuilder(
            name_of("ca"),
            name_of(name),
            key.public_key(),
            x509.random_serial_number(),
            now - datetime.timedelta(hours=1),
            now + datetime.timedelta(days=365),
        ).add_extension(extension, critical=name == "ca")
        certificate = builder.sign(ca_key, hashes.SHA256())
        return certificate.public_bytes(serialization.Encoding.PEM)

    with tempfile.TemporaryDirectory(prefix="bench-tls-") as temporary:
        directory = Path(temporary)
        constraints = x509.BasicConstraints(ca=True, path_length=None)
        (directory / "ca.pem").write_bytes(sign("ca", ca_key, constraints))
        for role in ("server", "client"):
            key, name = ec.generate_private_key(ec.SECP256R1()), f"{role}.dc1.consul"
            names = x509.SubjectAlternativeName(
                [x509.DNSName(name), x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]
            )
            (directory / f"{role}.pem").write_bytes(sign(name, key, names))
            (directory / f"{role}.key").write_bytes(
                key.private_bytes(
                    serialization.Encoding.PEM,
                    serialization.PrivateFormat.PKCS8,
                    serialization.NoEncryption(),
                )
            )
        yield directory


class SecuredAgent:
    """An agent process. Leaving the ``with`` block kills it and deletes its data."""

    def __init__(
        self,
        program: str,
        number: int,
        tls: Path,
        *,
        address: str = "127.0.0.1",
        server: bool = True,
        expect: int = 1,
        join: str = "",
        settings: dict[str, Any] | None = None,
    ) -> None:
        """Write the configuration; ``settings`` overrides top-level keys."""
        self.program, self.address = program, address
        port = BASE_PORT + number * 10
        self.http_port, self.dns_port, self.rpc_port = port, port + 1, port + 2
        self.lan_port, self.https_port = port + 3, port + 5
        self.lan_address = f"{address}:{self.lan_port}"
        self.directory = Path(tempfile.mkdtemp(prefix="bench-"))
        self.process: subprocess.Popen[bytes] | None = None
        role = "server" if server else "client"
        tokens = {"master": ROOT_TOKEN} if server else {"default": secret(0)}
        config: dict[str, Any] = {
            "node_name": f"n{number}",
            "datacenter": "dc1",
            "primary_datacenter": "dc1",
            "data_dir": str(self.directory / "data"),
            "bind_addr": address,
            "client_addr": address,
            "ports": {
                "http": self.http_port,
                "https": self.https_port,
                "dns": self.dns_port,
                "server": self.rpc_port,
                "serf_lan": self.lan_port,
                "serf_wan": port + 4,
                "grpc": -1,
            },
            "log_level": "warn",
            "disable_update_check": True,
            "connect": {"enabled": False},
            "performance": {"raft_multiplier": 1},
            "limits": {"http_max_conns_per_client": 15000},
            "encrypt": base64.b64encode(GOSSIP_KEY).decode(),
            "ca_file": str(tls / "ca.pem"),
            "cert_file": str(tls / f"{role}.pem"),
            "key_file": str(tls / f"{role}.key"),
            "verify_incoming_rpc": True,
            "verify_outgoing": True,
            "verify_server_hostname": True,
            "acl": {
                "enabled": True,
                "default_policy": "deny",
                "tokens": {"agent": ROOT_TOKEN} | tokens,
            },
        }
        if server:
            config |= {"server": True, "bootstrap_expect": expect}
        if join:
            config |= {"retry_join": [join], "retry_interval": "1s"}
        self.config_file = self.directory / "agent.json"
        self.config_file.write_text(json.dumps(config | (settings or {})))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        shutil.rmtree(self.directory, ignore_errors=True)

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    def start(self, *, wait: bool = True) -> Self:
        """Start the process, or restart it with the same data after ``kill``."""
        command = [self.program, "agent", "-config-file", str(self.config_file)]
        with (self.directory / "log").open("ab") as log:
            self.process = subprocess.Popen(
                unprivileged(command), stdout=log, stderr=log
            )
        if wait:
            self.wait_until_ready()
        return self

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def wait_until_ready(self, timeout_s: float = 240) -> None:
        """Wait until the agent accepts a write."""
        assert self.process is not None

        def failure() -> str:
            log = (self.directory / "log").read_text()[-800:]
            return f"{self.program} did not become ready: {log}"

        wait_until(
            lambda: self.request("PUT", "/v1/kv/bench/ready", b"1").strip() == b"true",
            failure,
            timeout_s,
            pause=0.05,
            ignored=(OSError, http.client.HTTPException),
            process=self.process,
        )

    def request(
        self, method: str, path: str, body: bytes | None = None, timeout_s: float = 120
    ) -> bytes:
        """Send a request with the management token and return the response body."""
        return self.request_each([(method, path, body)], timeout_s)

    def request_each(
        self,
        requests: Iterable[Request],
        timeout_s: float = 120,
        token: str = ROOT_TOKEN,
    ) -> bytes:
        """Send requests on one connection and return the last response body."""
        content = b""
        connection = http.client.HTTPConnection(self.address, self.http_port, timeout_s)
        with contextlib.closing(connection):
            for method, path, body in requests:
                connection.request(method, path, body, {"X-Consul-Token": token})
                response = connection.getresponse()
                content = response.read()
                if response.status >= 400:
                    status = f"{response.status} {content[:200]!r}"
                    raise OSError(f"{self.program} {path}: {status}")
        return content

    def load(self, requests: list[Request]) -> None:
        """Send requests on 16 connections, in no particular order."""
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(self.request_each, (requests[i::16] for i in range(16))))

    def create_tokens(self, count: int) -> None:
        """Create the tokens ``secret(0)`` to ``secret(count - 1)``.

        All tokens share one policy. Each also has its own service identity, so that no
        two tokens have the same permissions.
        """
        # Consul starts in legacy ACL mode, in which it rejects policies.
        for attempts_left in range(100, -1, -1):
            try:
                self.request(*put("/v1/acl/policy", {"Name": "apps", "Rules": RULES}))
                break
            except OSError:
                if not attempts_left:
                    raise
                time.sleep(0.2)
        tokens = (
            {
                "SecretID": secret(number),
                "Policies": [{"Name": "apps"}],
                "ServiceIdentities": [{"ServiceName": f"svc-{number}"}],
            }
            for number in range(count)
        )
        self.load([put("/v1/acl/token", token) for token in tokens])
