"""Prepare a real Vault as the mesh CA: a policy, the three logins and a chain."""

from __future__ import annotations

import http.server
import json
import threading
import time
from contextlib import contextmanager

import jwt
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

LOGINS = ("kubernetes", "approle", "jwt")
POLICY = """
path "sys/mounts/mesh-*" { capabilities = ["create", "read", "update"] }
path "mesh-*" { capabilities = ["create", "read", "update", "delete", "list", "sudo"] }
"""
"""The policy ``mesh``, which allows every engine whose name starts with ``mesh-``."""
_KEY = ec.generate_private_key(ec.SECP256R1())
_ACCOUNT = "system:serviceaccount:consul:server"


class _TokenReview(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        user = {"username": _ACCOUNT, "uid": "1"}
        status = {"authenticated": True, "user": user, "audiences": ["vault"]}
        body = json.dumps({"status": status}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextmanager
def kubernetes_api():
    """Yield the URL of a stand-in for Kubernetes that accepts every token."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), _TokenReview) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def add_login(vault, kind, folder, mount=None, kubernetes="", **role):
    """Enable a login with the policy ``mesh``, and return its ``auth_method`` block.

    The credentials are files in ``folder``. The type ``kubernetes`` needs the URL from
    ``kubernetes_api``. ``role`` has more settings of the role, such as ``token_ttl``.
    """
    mount = mount or kind
    base = f"auth/{mount}/role/mesh"
    vault.ask("PUT", "sys/policies/acl/mesh", policy=POLICY)
    vault.ask("PUT", f"sys/auth/{mount}", type=kind)
    role["token_policies"] = "mesh"
    if kind == "approle":
        vault.ask("PUT", base, **role)
        role_id = vault.ask("GET", f"{base}/role-id")["data"]["role_id"]
        secret_id = vault.ask("PUT", f"{base}/secret-id")["data"]["secret_id"]
        files = {"role_id_file_path": role_id, "secret_id_file_path": secret_id}
        params = {}
    else:
        if kind == "jwt":
            public = _KEY.public_key().public_bytes(
                serialization.Encoding.PEM,
                serialization.PublicFormat.SubjectPublicKeyInfo,
            )
            config = {"jwt_validation_pubkeys": [public.decode()]}
            role |= {"role_type": "jwt", "user_claim": "sub"}
            role["bound_audiences"] = ["vault"]
        else:
            config = {"kubernetes_host": kubernetes, "disable_local_ca_jwt": True}
            role["bound_service_account_names"] = "server"
            role["bound_service_account_namespaces"] = "consul"
            role["audience"] = "vault"
        vault.ask("PUT", f"auth/{mount}/config", **config)
        vault.ask("PUT", base, **role)
        now = int(time.time())
        claims = {"sub": _ACCOUNT, "aud": ["vault"], "exp": now + 7200}
        claims |= {"iat": now - 5, "nbf": now - 5}
        account = {"name": "server", "uid": "1"}
        claims["kubernetes.io"] = {"namespace": "consul", "serviceaccount": account}
        key = "path" if kind == "jwt" else "token_path"
        files, params = {key: jwt.encode(claims, _KEY, "ES256")}, {"role": "mesh"}
    for key, text in files.items():
        path = folder / f"{mount}-{key}"
        path.write_text(f"{text}\n")
        params[key] = str(path)
    return {"type": kind, "mount_path": mount, "params": params}


def root_below(vault, company, mount):
    """Put a CA at ``mount`` below a root at ``company``; return both certificates."""
    for path in (company, mount):
        lease = {"max_lease_ttl": "87600h"}
        vault.ask("PUT", f"sys/mounts/{path}", type="pki", config=lease)

    def write(path, **body):
        return vault.ask("PUT", path, key_type="ec", **body)["data"]

    top = write(f"{company}/root/generate/internal", common_name=company, ttl="87600h")
    csr = write(f"{mount}/intermediate/generate/internal", common_name=mount)["csr"]
    own = write(f"{company}/root/sign-intermediate", csr=csr, ttl="40000h")
    chain = [f"{each['certificate']}\n" for each in (own, top)]
    write(f"{mount}/intermediate/set-signed", certificate="".join(chain))
    return chain
