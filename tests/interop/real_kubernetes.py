"""A real Kubernetes API server on loopback, without nodes or controllers."""

from __future__ import annotations

import json
import ssl
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from certificates import server_files
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
)
from foreign import running
from polling import eventually
from running_agent import free_port

ADMIN = "admin-of-a-test"
RIGHTS = "/apis/rbac.authorization.k8s.io/v1"


class Kubernetes:
    """Its API server, asked as its administrator."""

    def __init__(self, folder: Path, port: int) -> None:
        self.url = f"https://127.0.0.1:{port}"
        self._certificate = folder / "apiserver.crt"
        (self.client,) = server_files(folder, "dc1")

    @property
    def authority(self) -> str:
        """What it is trusted by."""
        return self._certificate.read_text()

    def ask(self, method: str, path: str, body: Any = None) -> Any:
        """Return the answer to a request."""
        request = urllib.request.Request(
            self.url + path,
            json.dumps(body).encode(),
            {"Authorization": f"Bearer {ADMIN}", "Content-Type": "application/json"},
            method=method,
        )
        trusted = ssl.create_default_context(cadata=self.authority)
        with urllib.request.urlopen(request, timeout=20, context=trusted) as answer:
            return json.load(answer)

    def write_kubeconfig(self, path: Path) -> Path:
        """Write the administrator's kubeconfig file, and return its path."""
        cluster = {"server": self.url, "certificate-authority": str(self._certificate)}
        context = {"cluster": "test", "user": "test"}
        config = {
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": ADMIN}}],
            "contexts": [{"name": "test", "context": context}],
        }
        path.write_text(json.dumps(config))
        return path

    def add_account(self, name: str) -> None:
        """Make a service account."""
        path = "/api/v1/namespaces/shop/serviceaccounts"
        self.ask("POST", path, {"metadata": {"name": name}})

    def token(self, name: str, *audiences: str) -> str:
        """Return a token of an account, for the API server unless others are named."""
        path = f"/api/v1/namespaces/shop/serviceaccounts/{name}/token"
        spec = {"audiences": audiences}
        return self.ask("POST", path, {"spec": spec})["status"]["token"]

    def allow(self, role: str, name: str, namespace: str = "shop") -> None:
        """Give an account a role everywhere."""
        binding = {
            "metadata": {"name": f"{name}-{role.replace(':', '-')}"},
            "roleRef": {
                "apiGroup": "rbac.authorization.k8s.io",
                "kind": "ClusterRole",
                "name": role,
            },
            "subjects": [
                {"kind": "ServiceAccount", "name": name, "namespace": namespace}
            ],
        }
        self.ask("POST", f"{RIGHTS}/clusterrolebindings", binding)


@contextmanager
def api_server(tmp_path: Path) -> Iterator[Kubernetes]:
    """Run etcd and ``kube-apiserver``, with a namespace called ``shop``."""
    key = tmp_path / "accounts.pem"
    key.write_bytes(
        ec.generate_private_key(ec.SECP256R1()).private_bytes(
            Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()
        )
    )
    (tmp_path / "tokens.csv").write_text(f"{ADMIN},admin,1,system:masters\n")
    port = free_port()
    store, peers = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    etcd = (
        "etcd",
        f"--data-dir={tmp_path / 'etcd'}",
        f"--listen-client-urls={store}",
        f"--advertise-client-urls={store}",
        f"--listen-peer-urls={peers}",
        f"--initial-advertise-peer-urls={peers}",
        f"--initial-cluster=default={peers}",
    )
    server = (
        "kube-apiserver",
        f"--etcd-servers={store}",
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        f"--secure-port={port}",
        f"--cert-dir={tmp_path}",
        "--service-account-issuer=https://kubernetes.test",
        f"--service-account-key-file={key}",
        f"--service-account-signing-key-file={key}",
        "--service-cluster-ip-range=10.0.0.0/24",
        f"--token-auth-file={tmp_path / 'tokens.csv'}",
        "--authorization-mode=RBAC",
        "--endpoint-reconciler-type=none",
    )
    api = Kubernetes(tmp_path, port)
    server += (f"--client-ca-file={api.client.ca_file}",)
    with ExitStack() as stack:
        stack.enter_context(running(tmp_path / "etcd.log", *etcd))
        stack.enter_context(running(tmp_path / "kubernetes.log", *server))
        # The roles that it has from the start come a little later than its answers.
        role = f"{RIGHTS}/clusterroles/system:auth-delegator"
        eventually(lambda: api.ask("GET", role))
        api.ask("POST", "/api/v1/namespaces", {"metadata": {"name": "shop"}})
        yield api
