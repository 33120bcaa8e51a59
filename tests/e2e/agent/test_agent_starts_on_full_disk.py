"""An agent that has run before starts on a full disk, and serves reads."""

import contextlib
import json
import threading

import pytest
from full_disk import TinyDisk
from running_agent import RunningAgent

from pyconsul.net.disk.writer import DiskStore
from pyconsul.raft.messages import BARRIER, COMMAND, NOOP, Entry, HardState

ROOT = "11111111-2222-3333-4444-555555555555"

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


def test_a_single_server_starts_and_serves_reads(tmp_path):
    tokens = {"initial_management": ROOT, "agent": ROOT}
    acl = {"enabled": True, "default_policy": "deny", "tokens": tokens}
    config = json.dumps({"acl": acl, "performance": {"raft_multiplier": 1}})
    with contextlib.ExitStack() as stack:
        disk = stack.enter_context(
            contextlib.closing(TinyDisk(tmp_path / "d", 10 << 20))
        )
        flags = "-server", "-bootstrap", f"-data-dir={disk.path}/data", f"-hcl={config}"
        server = RunningAgent(tmp_path, *flags)
        stack.callback(server.stop)
        server.management_token = ROOT
        server.eventually("/v1/acl/token/self", bool)
        server.put("/v1/kv/a", b"value")
        for _ in range(2):
            server.stop()
            disk.fill()
            server.start()
            for mode in ("", "&stale", "&consistent"):
                server.eventually(f"/v1/kv/a?raw{mode}", "value".__eq__)


@pytest.mark.parametrize("is_torn", [False, True])
def test_elections_are_stored_after_commands_have_filled_the_log(tmp_path, is_torn):
    def write(state, *entries):
        """Return whether the disk had space."""
        finished, errors = threading.Event(), []
        store.on_full(lambda error: (errors.append(error), finished.set()))
        store.submit(state, entries, lambda _: finished.set())
        assert finished.wait(20)
        return not errors

    def restart():
        store.close()
        disk.fill()
        again = DiskStore(disk.path, segment_bytes=1 << 18)
        found = again.open()
        disk.fill()
        return again, found

    with contextlib.closing(TinyDisk(tmp_path / "d", 1 << 20)) as disk:
        store = DiskStore(disk.path, segment_bytes=1 << 18)
        store.open()
        try:
            assert write(HardState(term=1), Entry(1, 1, COMMAND, b"x"))
            if is_torn:
                with next(disk.path.glob("log/*.seg")).open("r+b") as file:
                    file.seek(-1, 2)
                    file.write(b"x")
            for size in (20000, 1000, 1):
                store, found = restart()
                index = found.last_index + 1
                while write(None, Entry(index, 1, COMMAND, b"x" * size)):
                    index += 1
            store, found = restart()
            for term in range(2, 7):
                index, state = found.last_index, HardState(term=term, vote="s" * term)
                first = (
                    Entry(index + 1, term, NOOP, b""),
                    Entry(index + 2, term, BARRIER, b""),
                )
                assert write(state, *first)
                store, found = restart()
                assert (found.hard_state, found.last_index) == (state, index + 2)
        finally:
            store.close()
