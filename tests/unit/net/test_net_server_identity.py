"""A certificate from the mesh CA never identifies a server."""

from __future__ import annotations

import contextlib
import socket
import ssl
from pathlib import Path

import pytest
from certificates import server_files

from pyconsul.cli.main import main
from pyconsul.mesh.server_names import is_server_name
from pyconsul.testing import run_agent


@pytest.mark.parametrize(
    "name",
    [
        *["server.dc2.consul", "SERVER.DC9.CONSUL.", "server.dc9.corp.example"],
        *["*.dc9.consul", "s*.dc9.consul", "*r.dc9.consul", "server.*.consul", "*.*.*"],
        *["n1.server.dc9.consul", "*.server.dc9.consul", "server.dc2.other"],
        *["server.dc9.con*", "server.dc9.consul:8300"],
        "server.dc9.consul\0.example.com",
    ],
)
def test_server_names_are_recognized(name: str):
    assert is_server_name(name, "corp.example.", ["dc1", "dc2"])


@pytest.mark.parametrize(
    "name",
    [
        "localhost",
        "server",
        "server.example.com",
        "*.example.com",
        "client.dc1.consul",
        "*.ingress.consul",
        "*.ingress.dc1.consul",
        "server.service.consul",
        "web.service.dc1.consul",
        "*.ingress.corp.example",
        "observer.dc1.consul",
    ],
)
def test_other_names_can_be_signed(name: str):
    assert not is_server_name(name, "corp.example.", ["dc1", "dc2"])


def test_a_datacenter_named_like_a_lookup_is_still_protected():
    assert is_server_name("*.ingress.consul", "consul.", ["ingress"])


def test_raft_rejects_a_mesh_leaf_even_without_hostname_verification(tmp_path: Path):
    [files] = server_files(tmp_path, "dc1")
    settings = {
        "ca_file": files.ca_file,
        "cert_file": files.cert_file,
        "key_file": files.key_file,
        "verify_incoming_rpc": True,
        "verify_outgoing": True,
        "auto_encrypt": {"allow_tls": True},
    }
    with run_agent(settings=settings) as agent:
        leaf = agent.request("GET", "/v1/agent/connect/ca/leaf/web")
        pem = tmp_path / "leaf.pem"
        pem.write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
        context = ssl.create_default_context(cafile=files.ca_file)
        context.load_cert_chain(pem)
        with socket.create_connection(("127.0.0.1", agent.ports["server"]), 30) as raw:
            raw.sendall(b"\x03")
            with context.wrap_socket(raw, server_hostname="server.dc1.consul") as tls:
                tls.sendall(b"\x01")
                assert tls.recv(1) == b""
        assert "/svc/web, not for a server" in agent.log


def test_only_a_local_server_can_open_a_raft_connection(tmp_path: Path):
    files, _ = server_files(tmp_path, "dc1", "dc2")
    with contextlib.chdir(tmp_path):
        assert main(["tls", "cert", "create", "-client"]) == 0
    settings = {
        "ca_file": files.ca_file,
        "cert_file": files.cert_file,
        "key_file": files.key_file,
        "verify_incoming_rpc": True,
        "verify_outgoing": True,
        "verify_server_hostname": True,
    }

    def first_byte(port: int, name: str, timeout_s: float) -> bytes:
        stem = tmp_path / f"{name}-consul-0"
        context = ssl.create_default_context(cafile=files.ca_file)
        context.load_cert_chain(f"{stem}.pem", f"{stem}-key.pem")
        with socket.create_connection(("127.0.0.1", port), 30) as raw:
            raw.sendall(b"\x03")
            with context.wrap_socket(raw, server_hostname="server.dc1.consul") as tls:
                tls.sendall(b"\x01")
                tls.settimeout(timeout_s)
                return tls.recv(1)

    with run_agent(settings=settings) as agent:
        for name in ("dc1-client", "dc2-server"):
            assert first_byte(agent.ports["server"], name, 30) == b""
        with pytest.raises(TimeoutError):  # The server waits for a request.
            first_byte(agent.ports["server"], "dc1-server", 0.5)
