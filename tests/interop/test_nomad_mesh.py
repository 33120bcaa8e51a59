"""Real Nomad runs a mesh job over HTTPS, with current and with Consul 1.10 files.

Nomad's sidecars need a bridge network, so the job is an ingress gateway on the host's.
"""

import json
import os
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from certificates import server_files
from mesh_proxies.real_envoy import ENVOY, Application, envoys, wait_for_response
from real_nomad import Nomad, needs_nomad
from running_agent import free_port

pytestmark = [pytest.mark.interop, needs_nomad]


def gateway_job(port, grpc):
    listener = {"Port": port, "Protocol": "tcp", "Services": [{"Name": "web"}]}
    bootstrap = "${NOMAD_SECRETS_DIR}/envoy_bootstrap.json"
    arguments = ["-c", bootstrap, "--concurrency", "1", "--disable-hot-restart"]
    task = {
        "Driver": "raw_exec",
        "Config": {"command": str(ENVOY), "args": arguments},
        # On the host's network, Nomad otherwise assumes port 8502.
        "Env": {"CONSUL_GRPC_ADDR": f"127.0.0.1:{grpc}"},
        "Resources": {"CPU": 20, "MemoryMB": 256},
    }
    proxy = {
        "EnvoyGatewayNoDefaultBind": True,
        "EnvoyGatewayBindAddresses": {"local": {"Address": "127.0.0.1", "Port": port}},
    }
    gateway = {"Proxy": proxy, "Ingress": {"Listeners": [listener]}}
    service = {
        "Name": "ingress",
        "PortLabel": "admin",
        "Connect": {"Gateway": gateway, "SidecarTask": task},
    }
    # On the host's network, the service's port is that of Envoy's admin API.
    admin = {"Label": "admin", "Value": free_port()}
    network = {"Mode": "host", "ReservedPorts": [admin]}
    group = {"Name": "ingress", "Networks": [network], "Services": [service]}
    return {"ID": "ingress", "Type": "service", "TaskGroups": [group]}


@pytest.mark.parametrize("style", ["grpc_tls only", "Consul 1.10"])
def test_nomad_runs_a_mesh_job(agents, tmp_path, monkeypatch, style):
    (files,) = server_files(tmp_path, "dc1")
    https, grpc = free_port(), free_port()
    tls = {key: getattr(files, key) for key in ("ca_file", "cert_file", "key_file")}
    if style == "Consul 1.10":
        settings = tls | {"connect": {"enabled": True}, "ports": {"grpc": grpc}}
    else:
        settings = {"tls": {"defaults": tls}, "ports": {"grpc": -1, "grpc_tls": grpc}}
    agent = agents(
        *("-server", "-bootstrap", f"-data-dir={tmp_path / 'data'}"),
        f"-https-port={https}",
        "-hcl=performance { raft_multiplier = 1 }",
        f"-hcl={json.dumps(settings)}",
    )
    # Nomad runs "consul connect envoy -bootstrap".
    (programs := tmp_path / "bin").mkdir()
    (programs / "consul").symlink_to(Path(sys.executable).with_name("pyconsul"))
    monkeypatch.setenv("PATH", f"{programs}{os.pathsep}{os.environ['PATH']}")
    over_tls = f"""
        consul {{
          ssl          = true
          ca_file      = "{files.ca_file}"
          grpc_ca_file = "{files.ca_file}"
        }}
    """
    with ExitStack() as stack:
        nomad = Nomad(tmp_path, https, over_tls)
        stack.callback(nomad.stop)
        web = Application("web")
        stack.callback(web.close)
        sidecar = {"SidecarService": {"Port": free_port()}}
        service = {"Name": "web", "Port": web.port, "Connect": sidecar}
        agent.put("/v1/agent/service/register", service)
        start = stack.enter_context(envoys(tmp_path, f"https://127.0.0.1:{https}"))
        start("-sidecar-for=web", f"-ca-file={files.ca_file}")

        (node,) = nomad.eventually(
            "nodes", lambda found: [one for one in found if one["Status"] == "ready"]
        )
        attributes = nomad.ask("GET", f"node/{node['ID']}")["Attributes"]
        assert attributes["consul.version"] == "1.22.0"
        assert attributes["consul.connect"] == "true"
        # Nomad places mesh jobs only where this attribute is positive.
        assert attributes["consul.grpc"] == str(grpc)

        port = free_port()
        nomad.ask("PUT", "jobs", {"Job": gateway_job(port, grpc)})
        try:
            wait_for_response(port, "/hello", "localhost", "web /hello")
        except AssertionError as error:
            for log in (nomad.log, *nomad.folder.glob("alloc/*/alloc/logs/*stderr.0")):
                error.add_note(log.read_text()[-3000:])
            raise
