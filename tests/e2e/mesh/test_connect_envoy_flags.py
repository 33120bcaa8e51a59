"""The flags of ``connect envoy`` that change the bootstrap configuration."""

import json
import shutil
from pathlib import Path

from certificates import server_files

COMMAND = ("connect", "envoy", "-sidecar-for=web", "-bootstrap")


def test_flags_change_the_bootstrap_or_are_rejected(agent, tmp_path):
    proxy = {"Config": {"envoy_prometheus_bind_addr": "127.0.0.1:9102"}}
    connect = {"SidecarService": {"Proxy": proxy}}
    agent.put("/v1/agent/service/register", {"Name": "web", "Connect": connect})
    [files] = server_files(tmp_path, "dc1")
    (tmp_path / "cas").mkdir()
    shutil.copy(files.ca_file, tmp_path / "cas")
    done = agent.run(
        *COMMAND,
        "-node-name=n1",
        "-ignore-envoy-compatibility",
        "-enable-config-gen-logging",
        "-envoy-ready-bind-address=::1",
        "-envoy-ready-bind-port=21000",
        f"-prometheus-ca-path={tmp_path}/cas",
        f"-prometheus-cert-file={files.cert_file}",
        f"-prometheus-key-file={files.key_file}",
    )
    assert "generated the bootstrap configuration" in done.stderr
    bootstrap = json.loads(done.stdout)
    assert bootstrap["node"]["metadata"]["node_name"] == "n1"
    metrics, ready = bootstrap["static_resources"]["listeners"]
    assert ready["address"]["socket_address"] == {"address": "::1", "port_value": 21000}
    tls = metrics["filter_chains"][0]["transport_socket"]["typed_config"]
    trusted = tls["common_tls_context"]["validation_context"]["trusted_ca"]
    assert trusted["inline_string"].strip() == Path(files.ca_file).read_text().strip()

    for flag, error in (
        ("-node-name=other", 'the agent runs on the node "n1"'),
        ("-envoy-ready-bind-port=1", "Must specify both -envoy-ready-bind-address"),
        ("-prometheus-ca-file=ca.pem", "Must specify -prometheus-cert-file"),
    ):
        done = agent.run(*COMMAND, flag)
        assert (done.returncode, error in done.stderr) == (1, True)
