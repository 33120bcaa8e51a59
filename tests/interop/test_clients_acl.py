"""The documented ACL calls of the usual clients for Python and Node.

Go's client is what HashiCorp's own commands use: ``run_conformance.py --consul
command`` has those of ``consul acl`` ask our agent.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

pytestmark = pytest.mark.interop

KEY = ec.generate_private_key(ec.SECP256R1())
LOCKED = '{"acl": {"enabled": true, "default_policy": "deny"}}'
NODE = """
const Consul = require("consul");
const assert = require("assert");
(async () => {
  const port = process.argv[2];
  const first = await new Consul({port}).acl.bootstrap();
  const acl = new Consul({port, defaults: {token: first.ID}}).acl;
  assert.strictEqual((await acl.replication()).Enabled, false);
  const rules = 'key "a" { policy = "write" }';
  const made = await acl.legacy.create({name: "a", type: "client", rules});
  const mine = new Consul({port, defaults: {token: made.ID}});
  assert.strictEqual(await mine.kv.set("a", "1"), true);
  await assert.rejects(mine.kv.set("b", "1"), /Permission denied/);
  await acl.legacy.update({id: made.ID, name: "b", type: "client", rules});
  const found = await acl.legacy.get(made.ID);
  assert.strictEqual(found.Name, "b");
  const twin = await acl.legacy.clone(made.ID);
  const ids = (await acl.legacy.list()).map((one) => one.ID);
  assert(ids.includes(twin.ID) && ids.includes(made.ID));
  await acl.legacy.destroy(made.ID);
  await assert.rejects(mine.kv.get("a"), /ACL not found/);
  console.log("done");
})();
"""


@pytest.fixture
def locked(agents: Callable[..., Any]) -> Any:
    return agents("-dev", f"-hcl={LOCKED}")


def test_python_writes_to_the_catalog_with_a_token(locked: Any) -> None:
    consul = pytest.importorskip("consul", reason="py-consul is missing")
    root = consul.Consul(port=locked.ports["http"]).acl.bootstrap()["SecretID"]
    catalog = consul.Consul(port=locked.ports["http"], token=root).catalog
    assert catalog.register("ext", "127.0.0.9", service={"Service": "db"})
    assert [row["Node"] for row in catalog.service("db")[1]] == ["ext"]
    assert catalog.deregister("ext")
    assert catalog.service("db")[1] == []


def test_python(locked: Any) -> None:
    consul = pytest.importorskip("consul", reason="py-consul is missing")
    client = consul.Consul(port=locked.ports["http"])
    root = client.acl.bootstrap()["SecretID"]
    client = consul.Consul(port=locked.ports["http"], token=root)
    acl = client.acl
    rules = {"key_prefix": {"a/": {"policy": "write"}}}
    policy = acl.policy.create("p", rules=rules, description="d")
    policy = acl.policy.update(policy["ID"], "q", rules=rules)
    assert acl.policy.read(policy["ID"])["Rules"] == json.dumps(rules)
    assert "q" in [one["Name"] for one in acl.policy.list()]
    role = acl.role.create("r", policies_name=["q"])
    role = acl.role.update(role["ID"], "s", policies_id=[policy["ID"]])
    assert acl.role.read_by_name("s")["ID"] == acl.role.list()[0]["ID"] == role["ID"]
    made = acl.token.create(roles_name=["s"], expiration_ttl="1h")
    accessor, secret = made["AccessorID"], made["SecretID"]
    assert client.kv.put("a/b", "1", token=secret)
    with pytest.raises(consul.ACLPermissionDenied):
        client.kv.put("b", "1", token=secret)
    assert acl.token.read_self(token=secret)["AccessorID"] == accessor
    acl.token.update(accessor, description="new", policies_name=["q"])
    assert acl.token.read(accessor)["Description"] == "new"
    twin = acl.token.clone(accessor, description="twin")
    listed = {one["AccessorID"] for one in acl.token.list(policy=policy["ID"])}
    assert listed == {accessor, twin["AccessorID"]}
    assert acl.token.delete(accessor)

    public = KEY.public_key().public_bytes(
        Encoding.PEM, PublicFormat.SubjectPublicKeyInfo
    )
    config = {
        "JWTValidationPubKeys": [public.decode()],
        "JWTSupportedAlgs": ["ES256"],
        "ClaimMappings": {"sub": "app"},
    }
    acl.auth_method.create("ci", "jwt", config=config, max_token_ttl="1h")
    acl.auth_method.update("ci", "jwt", config=config, description="d")
    assert acl.auth_method.read("ci")["Description"] == "d"
    assert [one["Name"] for one in acl.auth_method.list()] == ["ci"]
    rule = acl.binding_rule.create("ci", "service", "${value.app}")
    rule = acl.binding_rule.update(rule["ID"], "ci", "role", "s", description="d")
    assert acl.binding_rule.read(rule["ID"]) == acl.binding_rule.list("ci")[0]
    bearer = jwt.encode({"iat": time.time(), "sub": "web"}, KEY, "ES256")
    token = acl.login("ci", bearer, meta={"pod": "p1"})["SecretID"]
    assert client.kv.put("a/c", "1", token=token)
    assert acl.logout(token)
    assert acl.binding_rule.delete(rule["ID"])
    assert acl.auth_method.delete("ci")
    assert acl.role.delete(role["ID"])
    assert acl.policy.delete(policy["ID"])


@pytest.mark.skipif(shutil.which("npm") is None, reason="npm is missing")
def test_node(locked: Any, tmp_path: Path) -> None:
    got = subprocess.run(
        ["npm", "install", "--no-audit", "--no-fund", "consul@2"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    if got.returncode:
        pytest.skip(f"npm has no package consul here: {got.stderr[-200:]}")
    (tmp_path / "calls.js").write_text(NODE)
    done = subprocess.run(
        ["node", "calls.js", json.dumps(locked.ports["http"])],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stderr
