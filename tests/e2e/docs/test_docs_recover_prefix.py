"""Follow the guide that recovers one KV prefix from a snapshot."""

import os
import subprocess
import sys
from pathlib import Path

from typed_docs import blocks, script

PAGE = "docs/how-to/operate/backup-and-restore.md"
SAVED = {"app/": b"", "app/a": b"old", f"app/b/c?flags={2**63 + 1}": b"\xff\0"}


def test_a_prefix_is_recovered_and_other_keys_are_unchanged(agent, tmp_path):
    def follow(section):
        [text] = script(blocks(PAGE, section))
        env = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "CONSUL_HTTP_ADDR": f"127.0.0.1:{agent.ports['http']}",
        }
        subprocess.run(["sh", "-ec", text], cwd=tmp_path, env=env, check=True)

    def entries():
        return {one["Key"]: one for one in agent.get("/v1/kv/?recurse")}

    for key, value in (SAVED | {"apple": b"old", "gone": b"old"}).items():
        agent.put(f"/v1/kv/{key}", value)
    saved = entries()
    follow("Save a snapshot")
    agent.request("DELETE", "/v1/kv/?recurse")
    for key in ("app/a", "app/new", "apple"):
        agent.put(f"/v1/kv/{key}", b"new")
    before = entries()
    follow("Recover one KV prefix")
    after = entries()
    for key in ("app/", "app/a", "app/b/c"):
        entry = after.pop(key)
        assert all(entry[name] == saved[key][name] for name in ("Value", "Flags"))
    assert after == {key: before[key] for key in ("app/new", "apple")}
