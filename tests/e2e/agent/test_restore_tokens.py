"""What a snapshot restore does to the ACL tokens of a running cluster."""

from __future__ import annotations

OLD, NEW = (f"0b1e55ed-0000-4000-8000-00000000000{n}" for n in (1, 2))


def acl(secret):
    tokens = f'initial_management = "{secret}" default = "{secret}"'
    return f"-hcl=acl {{ enabled = true tokens {{ {tokens} }} }}"


def test_a_restore_lists_the_tokens_that_it_deleted(agents, tmp_path):
    old, new = agents("-dev", acl(OLD)), agents("-dev", acl(NEW), node="n2")
    backup = str(tmp_path / "backup.snap")
    for server in (old, new):
        server.eventually("/v1/catalog/nodes?consistent", bool)
    assert old.run("snapshot", "save", backup).returncode == 0
    assert old.run("snapshot", "restore", backup).stderr == ""

    accessor = new.put("/v1/acl/token", {"Description": "for DNS"})["AccessorID"]
    done = new.run("snapshot", "restore", backup)
    assert (done.returncode, done.stdout) == (0, "Restored snapshot\n")
    assert f"{accessor}  for DNS" in done.stderr
    assert "acl set-agent-token" in done.stderr
    assert "the restore deleted ACL tokens" in new.output()
