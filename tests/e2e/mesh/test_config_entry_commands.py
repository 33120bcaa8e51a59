"""Check-and-set deletion, filters and missing features, through a client agent."""

import signal

import pytest
from running_agent import RunningAgent

from pyconsul.cli.main import main

BOOTSTRAP = """
config_entries { bootstrap = [{
  kind = "proxy-defaults", name = "global", mutual_tls_mode = "", envoy_extensions = []
  access_logs { enabled = true }
}] }
"""


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    directory = tmp_path_factory.mktemp("entries")
    server = RunningAgent(directory, "-dev", f"-hcl={BOOTSTRAP}")
    try:
        join = f"-retry-join=127.0.0.1:{server.ports['serf_lan']}"
        agent = RunningAgent(directory, f"-data-dir={directory}/c", join, node="c")
        yield agent
        agent.stop(signal.SIGKILL)  # A graceful leave takes seconds.
    finally:
        server.stop()


def test_a_bootstrap_entry_can_have_newer_fields(client):
    [entry] = client.eventually("/v1/config/proxy-defaults", bool)
    assert entry["AccessLogs"] == {"Enabled": True}


def test_a_deletion_with_cas_needs_the_current_index(client):
    client.put("/v1/config", {"Kind": "service-resolver", "Name": "a"})
    path = "/v1/config/service-resolver/a"
    index = client.get(path)["ModifyIndex"]
    for stale in (0, index - 1):
        assert client.request("DELETE", f"{path}?cas={stale}") == (200, False)
    assert client.request("DELETE", f"{path}?cas=x")[0] == 500
    command = ("config", "delete", "-kind=service-resolver", "-name=a")
    for flags, error in (
        (("-cas", "-modify-index=1"), "Config entry not deleted: service-resolver/a"),
        (("-cas",), "greater than 0"),
        ((f"-modify-index={index}",), "without -cas"),
    ):
        done = client.run(*command, *flags)
        assert (done.returncode, error in done.stderr) == (1, True)
    assert client.run(*command, "-cas", f"-modify-index={index}").returncode == 0
    assert client.request("GET", path)[0] == 404
    assert client.request("DELETE", path) == (200, {})


def test_write_and_doctor_report_a_setting_without_effect(client, tmp_path):
    (tmp_path / "mesh.hcl").write_text('Kind = "mesh"\nValidateClusters = true')
    written = client.run("config", "write", str(tmp_path / "mesh.hcl"))
    assert written.stdout == "Config entry written: mesh/mesh\n"
    assert written.stderr.startswith("Warning: ValidateClusters has no effect")
    assert "In mesh/mesh, ValidateClusters has no effect" in client.run("doctor").stdout


def test_a_list_is_filtered(client):
    for name, protocol in (("a", "http"), ("b", "tcp")):
        entry = {"Kind": "service-defaults", "Name": name, "Protocol": protocol}
        client.put("/v1/config", entry)
    command = ("config", "list", "-kind=service-defaults")
    assert client.run(*command, '-filter=Protocol == "tcp"').stdout == "b\n"
    assert 'Selector "Port"' in client.run(*command, "-filter=Port == 1").stderr


def test_an_unknown_peering_action_names_the_known_ones(client):
    status, text = client.request("POST", "/v1/peering/tokens", {})
    assert (status, "/v1/peering/token or" in text) == (400, True)
    assert client.request("PUT", "/v1/peering/tokens", {})[0] == 405


def test_the_list_of_a_missing_feature_is_empty(client):
    assert client.get("/v1/config/rate-limit") == []


@pytest.mark.parametrize(
    ("request_line", "body", "feature"),
    [
        (
            "PUT config",
            {"Kind": "rate-limit", "Name": "a"},
            "global rate limits in a config entry",
        ),
        (
            "DELETE config/control-plane-request-limit/a",
            None,
            "rate limits by IP address",
        ),
    ],
)
def test_a_write_to_a_missing_feature_is_rejected(client, request_line, body, feature):
    method, path = request_line.split()
    status, text = client.request(method, f"/v1/{path}", body)
    assert status == 400
    assert f"does not support {feature}" in text


@pytest.mark.parametrize(
    ("command", "feature"),
    [
        ("resource list", "the experimental resource API"),
    ],
)
def test_a_missing_command_names_its_feature(command, feature, capfd):
    assert main(command.split()) != 0
    assert f"does not support {feature}" in capfd.readouterr().err


def test_validate_warns_of_the_aws_ca_provider(tmp_path, capfd):
    path = tmp_path / "agent.hcl"
    path.write_text(
        'data_dir = "d"\nbind_addr = "127.0.0.1"\nconnect { ca_provider = "aws-pca" }'
    )
    assert main(["validate", str(path)]) == 0
    assert "does not support the AWS Private CA" in "".join(capfd.readouterr())
