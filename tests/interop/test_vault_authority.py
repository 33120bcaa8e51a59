"""The real Vault has the key of the mesh's root."""

from __future__ import annotations

import re
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest
from real_vault import RealVault, needs_vault
from running_agent import RunningAgent
from tls_in_memory import believes, server_with

from pyconsul.mesh.certificates import certificate_info

pytestmark = [pytest.mark.interop, needs_vault]

MANUAL = Path(__file__).parents[2] / "docs/how-to/mesh/certificate-authority.md"
CONFIGURATION = "/v1/connect/ca/configuration"
RSA = {"PrivateKeyType": "rsa", "PrivateKeyBits": 2048}


@pytest.fixture
def vault(tmp_path: Path) -> Iterator[RealVault]:
    running = RealVault(tmp_path)
    yield running
    running.stop()


def active(agent: RunningAgent) -> str:
    """Return the certificate of the root that signs now."""
    found = agent.eventually("/v1/connect/ca/roots", lambda one: one["Roots"])
    return next(one["RootCert"] for one in found["Roots"] if one["Active"])


def knowing(root: str) -> ssl.SSLContext:
    """Return what trusts one root alone, and checks strictly."""
    context = ssl.create_default_context(cadata=root)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.check_hostname = False
    return context


def manuals_policy(path: str) -> str:
    """Return what a token needs, as the manual says, for an engine at a path."""
    found = re.search(r'```\n(path "connect-root/\*".*?)```', MANUAL.read_text(), re.S)
    assert found is not None
    return found[1].replace("connect-root", path)


def test_the_root_moves_to_vault_within_it_and_back(
    agent: RunningAgent, vault: RealVault, tmp_path: Path
) -> None:
    rules = manuals_policy("one") + manuals_policy("two")
    vault.ask("PUT", "sys/policies/acl/mesh", policy=rules)
    made = vault.ask("POST", "auth/token/create", policies=["mesh"], period="1h")
    vault.ask("POST", "sys/mounts/two", type="pki")  # there, and without a root
    token = made["auth"]["client_token"]
    shared = {"Address": f"http://{vault.address}", "Token": token}
    roots = [active(agent)]
    for number, (provider, config) in enumerate(
        [
            ("vault", shared | {"RootPKIPath": "one"}),
            ("vault", shared | {"RootPKIPath": "two"} | RSA),
            ("consul", {}),
        ]
    ):
        agent.put(CONFIGURATION, {"Provider": provider, "Config": config})
        roots.append(active(agent))
        assert roots[-1] not in roots[:-1]
        leaf = agent.get(f"/v1/agent/connect/ca/leaf/web{number}")
        key = leaf["PrivateKeyPEM"]
        server = server_with(tmp_path / "leaf.pem", leaf["CertPEM"], key)
        assert believes(knowing(roots[-1]), server)
        assert believes(knowing(roots[-2]), server), f"the old root, at move {number}"
        if config.get("RootPKIPath") == "two":
            assert certificate_info(roots[-1]).key_type == "rsa"
            # A root that has a successor vouches for others all the same.
            next_one = {"common_name": "next", "issuer_name": "next"}
            vault.ask("POST", "two/root/rotate/internal", **next_one)
            vault.ask("POST", "two/config/issuers", default="next")
