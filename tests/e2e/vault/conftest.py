"""A real Vault, and a pyconsul agent for which it issues leased tokens."""

from __future__ import annotations

import json

import pytest
from real_vault import RealVault
from shared_fixtures import start_template_without_agent  # noqa: F401

from pyconsul.testing import run_agent

MANAGEMENT = "5e7d1a52-0c1b-4f6e-9d3a-7b8c2e4f6a10"
POLICY = """
path "kv2/data/app/*" { capabilities = ["read"] }
path "consul/creds/*" { capabilities = ["read"] }
"""


@pytest.fixture(scope="module")
def consul():
    with run_agent(token=MANAGEMENT, process=True) as agent:
        yield agent


@pytest.fixture(scope="module")
def vault(tmp_path_factory, consul):
    """Vault with both KV versions, a CA, and leases of 4 s (``short``) and 1 h."""
    server = RealVault(tmp_path_factory.mktemp("vault"), on_disk=True)
    try:
        ask = server.ask
        ask("PUT", "sys/mounts/kv1", type="kv")
        ask("PUT", "sys/mounts/kv2", type="kv", options={"version": "2"})
        for engine in ("pki", "consul", "transit"):
            ask("PUT", f"sys/mounts/{engine}", type=engine)
        ask("PUT", "pki/root/generate/internal", common_name="ca", key_type="ec")
        ask("PUT", "pki/roles/web", allow_any_name=True, key_type="ec")
        address = consul.url
        ask("PUT", "consul/config/access", address=address, token=MANAGEMENT)
        for role, ttl, most in (("short", "4s", "10s"), ("long", "1h", "2h")):
            policies = ["global-management"]
            ask(
                "PUT",
                f"consul/roles/{role}",
                consul_policies=policies,
                ttl=ttl,
                max_ttl=most,
            )
        ask("PUT", "sys/policies/acl/app", policy=POLICY)
        ask("PUT", "sys/auth/approle", type="approle")
        server.eventually("PUT", "kv2/data/app/db", data={"password": "hunter2"})
        yield server
    finally:
        server.stop()


@pytest.fixture
def configure(tmp_path, vault):
    """Return a function that writes ``c.json``, with one template per keyword."""

    def write(settings=None, top=None, **templates):
        block = {"address": vault.url, "token": vault.token, **(settings or {})}
        block.setdefault("retry", {"backoff": "50ms", "max_backoff": "200ms"})
        content = {"vault": block, **(top or {})}
        if templates:
            content["template"] = [
                {"contents": text, "destination": name, "syntax": "gotemplate"}
                for name, text in templates.items()
            ]
        (tmp_path / "c.json").write_text(json.dumps(content))
        return "-config=c.json"

    return write
