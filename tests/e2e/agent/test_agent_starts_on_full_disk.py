"""A client agent that has run before starts on a full disk, and serves reads."""

import contextlib

import pytest
from full_disk import TinyDisk
from running_agent import RunningAgent

pytestmark = pytest.mark.skipif(
    not TinyDisk.possible(), reason="may not mount file systems"
)


def test_a_client_agent_starts_and_serves_reads(tmp_path):
    with contextlib.ExitStack() as stack:
        disk = stack.enter_context(
            contextlib.closing(TinyDisk(tmp_path / "d", 1 << 20))
        )
        server = RunningAgent(tmp_path, "-dev", node="server")
        stack.callback(server.stop)
        server.put("/v1/kv/a", b"value")
        flags = f"-data-dir={disk.path}/data", f"-pid-file={disk.path}/pid"
        join = f"-retry-join=127.0.0.1:{server.ports['serf_lan']}"
        client = RunningAgent(tmp_path, *flags, join, node="client")
        stack.callback(client.stop)
        client.put("/v1/agent/service/register", {"Name": "web"})
        client.stop()
        (disk.path / "data/agent.lock").write_bytes(b"")
        disk.fill()
        client.start()
        assert client.get("/v1/kv/a?raw") == "value"
        assert [*client.get("/v1/agent/services")] == ["web"]
