"""What a snapshot restore does to the ACL tokens of a running cluster."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from pyconsul_client.oneshot import request
from pyconsul_client.options import resolve

OLD, NEW = (f"0b1e55ed-0000-4000-8000-00000000000{n}" for n in (1, 2))


def acl(secret):
    tokens = f'initial_management = "{secret}" default = "{secret}"'
    return f"-hcl=acl {{ enabled = true tokens {{ {tokens} }} }}"


def test_a_restore_from_a_pipe_lists_the_tokens_that_it_deleted(agents, tmp_path):
    old, new = agents("-dev", acl(OLD)), agents("-dev", acl(NEW), node="n2")
    backup = str(tmp_path / "backup.snap")
    for server in (old, new):
        server.eventually("/v1/catalog/nodes?consistent", bool)
    assert old.run("snapshot", "save", backup).returncode == 0
    assert old.run("snapshot", "restore", backup).stderr == ""

    accessor = new.put("/v1/acl/token", {"Description": "for DNS"})["AccessorID"]
    command = sys.executable, "-m", "pyconsul.cli.main", "snapshot", "restore"
    done = subprocess.run(
        [*command, f"-http-addr=127.0.0.1:{new.ports['http']}", "/dev/stdin"],
        input=Path(backup).read_bytes().decode("latin-1"),
        capture_output=True,
        encoding="latin-1",
    )
    assert (done.returncode, done.stdout) == (0, "Restored snapshot\n")
    assert f"{accessor}  for DNS" in done.stderr
    assert "acl set-agent-token" in done.stderr
    assert "the restore deleted ACL tokens" in new.output()


def test_the_client_uploads_a_pipe(agents):
    agent = agents("-dev")
    options = resolve({}, address=f"127.0.0.1:{agent.ports['http']}")
    reader, writer = os.pipe()
    os.write(writer, b"value")
    os.close(writer)
    with open(reader, "rb") as pipe:
        request("PUT", "/v1/kv/a", pipe, options=options)
    assert request("GET", "/v1/kv/a?raw", options=options)[2] == b"value"
