"""Agents that ask and answer each other by TLS alone."""

from __future__ import annotations

import json
import socket
from functools import partial
from pathlib import Path

import polling
from certificates import server_files
from polling import until

from pyconsul.net.tls import TlsFiles
from pyconsul.testing import Agent, run_cluster
from pyconsul_client.errors import ApiError


def locked(files: TlsFiles) -> dict[str, object]:
    return {
        "ca_file": files.ca_file,
        "cert_file": files.cert_file,
        "key_file": files.key_file,
        "verify_incoming": True,
        "verify_server_hostname": True,
    }


def test_servers_replicate_and_save_by_tls_alone(tmp_path: Path) -> None:
    [files] = server_files(tmp_path, "dc1")
    with run_cluster(3, 1, settings=locked(files), election_timeout=1.0) as cluster:
        for agent in (*cluster.servers, *cluster.clients):
            # A request fails if a slow machine causes an election.
            put = partial(agent.request, "PUT", f"/v1/kv/{agent.name}", b"x")
            until(put, agent.name, ignored=ApiError)
            agent.wait_for(f"/v1/kv/{agent.name}")
            agent.wait_for("/v1/snapshot")
        refuses_what_is_plain(cluster.servers[0])


def test_a_reload_locks_the_port(tmp_path: Path) -> None:
    [files] = server_files(tmp_path, "dc1")
    settings = tmp_path / "tls.json"
    settings.write_text("{}")
    with run_cluster(1, 1, f"-config-file={settings}") as cluster:
        server, client = cluster.servers[0], cluster.clients[0]
        assert client.request("PUT", "/v1/kv/a", b"x") is True
        settings.write_text(json.dumps(locked(files)))
        for agent in (server, client):
            agent.request("PUT", "/v1/agent/reload")
        refuses_what_is_plain(server)
        assert client.request("PUT", "/v1/kv/b", b"x") is True


def refuses_what_is_plain(agent: Agent) -> None:
    with socket.create_connection(("127.0.0.1", agent.ports["server"]), 60) as plain:
        plain.sendall(b"\x02")
        assert plain.recv(1) == b""
    said = "Non-TLS connection attempted with VerifyIncoming set: conn=from=127.0.0.1:"
    polling.until(lambda: said in agent.log, lambda: agent.log[-2000:], pause=0.1)
