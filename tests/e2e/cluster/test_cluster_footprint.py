"""The process settings that let a datacenter have thousands of agents."""

import resource
import sys

import pytest
from cluster import running

SERVER_ONLY = (
    "pyconsul.endpoints.server",
    "pyconsul.state.store",
    "pyconsul.raft.core",
)
UNUSED = ("cryptography", "xml.etree.ElementTree", "jinja2", "httpx")
"""Libraries that an agent without the mesh, encryption or the UI does not need."""


@pytest.mark.skipif(sys.platform != "linux", reason="reads another process's limits")
def test_a_server_raises_its_file_limit_and_a_client_imports_no_server(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("PYCONSUL_TEST_FORKS", "0")
    monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, hard))
    settings = {"performance": {"raft_multiplier": 1, "raft_realtime_priority": False}}
    settings["connect"] = {"enabled": False}
    try:
        with running(tmp_path, 1, 1, settings=settings) as cluster:
            server, client = cluster.nodes
            client.put("/v1/kv/a", b"1")
            limits = resource.prlimit(server.process.pid, resource.RLIMIT_NOFILE)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert limits == (min(hard, 65536), hard)
    assert "raft_realtime_priority is false" in server.log.read_text()
    for module in UNUSED:
        assert f" {module}\n" not in server.log.read_text() + client.log.read_text()
    for module in SERVER_ONLY:
        assert f" {module}\n" in server.log.read_text()
        assert f" {module}\n" not in client.log.read_text()
