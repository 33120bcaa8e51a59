"""The real Vault makes tokens for our cluster, and takes them back."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from real_vault import RealVault, needs_vault

pytestmark = [pytest.mark.interop, needs_vault]

LOCKED = '{"acl": {"enabled": true, "default_policy": "deny"}}'


def test_vault_locks_a_cluster_and_lets_others_in(
    agents: Callable[..., Any], tmp_path: Path
) -> None:
    agent, vault = agents("-dev", f"-hcl={LOCKED}"), RealVault(tmp_path)
    address = f"127.0.0.1:{agent.ports['http']}"
    try:
        vault.ask("POST", "sys/mounts/consul", type="consul")
        vault.ask("POST", "consul/config/access", address=address)  # the first token
        admin = issued(vault, "admin", consul_policies=["global-management"])
        role = {"Name": "reader", "ServiceIdentities": [{"ServiceName": "db"}]}
        agent.put(f"/v1/acl/role?token={admin['data']['token']}", role)

        for name, given, field in [
            ("role", {"consul_roles": ["reader"], "local": True}, "Roles"),
            ("service", {"service_identities": ["web:dc1"]}, "ServiceIdentities"),
            ("node", {"node_identities": ["n1:dc1"]}, "NodeIdentities"),
        ]:
            lease = issued(vault, name, **given)
            myself = f"/v1/acl/token/self?token={lease['data']['token']}"
            assert len(agent.get(myself)[field]) == 1
            renewed = vault.ask("PUT", "sys/leases/renew", lease_id=lease["lease_id"])
            assert renewed["lease_duration"] > 0
            vault.ask("PUT", "sys/leases/revoke", lease_id=lease["lease_id"], sync=True)
            gone = (403, "token does not exist: ACL not found")
            assert agent.request("GET", myself) == gone

        lease = issued(vault, "reader", consul_policies=["builtin/global-read-only"])
        reader = f"token={lease['data']['token']}"
        assert agent.get(f"/v1/acl/roles?{reader}")[0]["Name"] == "reader"
        assert agent.request("DELETE", f"/v1/kv/a?{reader}")[0] == 403
    finally:
        vault.stop()


def issued(vault: RealVault, name: str, **role: Any) -> Any:
    """Return a new token of a new role, as Vault answers it."""
    vault.ask("POST", f"consul/roles/{name}", ttl="1h", **role)
    return vault.ask("GET", f"consul/creds/{name}")
