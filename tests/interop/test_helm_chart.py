"""The network policies and memory sizes that the Helm chart renders."""

from __future__ import annotations

import json
import re
import subprocess

import pytest
import yaml
from foreign import needs
from typed_docs import ROOT, blocks

pytestmark = [pytest.mark.interop, needs("helm")]

HEADROOM_MIB = 150
"""The most that anonymous clients can add to an agent's memory."""
GOSSIP = {"8301/TCP", "8301/UDP"}
CLUSTER = GOSSIP | {"8300/TCP", "8302/TCP", "8302/UDP"}


def render(**values):
    """Return the ``spec`` of each rendered object by kind and role."""
    command = ["helm", "template", "a", ROOT / "contrib/helm/pyconsul", "--values=-"]
    output = subprocess.check_output(command, input=json.dumps(values), text=True)
    return {
        (item["kind"], item["metadata"]["name"].removeprefix("a-")): item.get("spec")
        for item in yaml.safe_load_all(output)
    }


def open_ports(policy, peer):
    assert policy["policyTypes"] == ["Ingress"]
    assert all(rule["from"] and rule["ports"] for rule in policy["ingress"])
    return {
        f"{port['port']}/{port.get('protocol', 'TCP')}"
        for rule in policy["ingress"]
        if peer in rule["from"]
        for port in rule["ports"]
    }


def resources(workload):
    return workload["template"]["spec"]["containers"][0]["resources"]


def mebibytes(workload):
    return [
        int(resources(workload)[kind]["memory"].removesuffix("Mi"))
        for kind in ("requests", "limits")
    ]


def test_only_agents_reach_the_cluster_ports_and_pods_reach_the_client_api():
    chart = render()
    server, client = chart["NetworkPolicy", "server"], chart["NetworkPolicy", "client"]
    assert server["podSelector"] == chart["StatefulSet", "server"]["selector"]
    assert client["podSelector"] == chart["DaemonSet", "client"]["selector"]
    for policy in server, client:
        agent = {"podSelector": policy["podSelector"]}
        assert open_ports(server, agent) == CLUSTER
        assert open_ports(client, agent) == GOSSIP
    any_pod = {"namespaceSelector": {}}
    assert open_ports(server, any_pod) == set()
    assert open_ports(client, any_pod) == {"8500/TCP", "8600/TCP", "8600/UDP"}


def test_values_admit_other_peers_and_ports_or_remove_the_policies():
    machines = {"ipBlock": {"cidr": "127.1.0.0/16"}}
    monitoring = {"podSelector": {"matchLabels": {"app": "prometheus"}}}
    chart = render(
        networkPolicy={
            "agentsFrom": [machines],
            "serverApiFrom": [monitoring],
            "clientApiFrom": [],
            "extraIngress": [{"from": [monitoring], "ports": [{"port": 8502}]}],
        }
    )
    server, client = chart["NetworkPolicy", "server"], chart["NetworkPolicy", "client"]
    assert open_ports(server, machines) == CLUSTER
    assert open_ports(server, monitoring) == {"8501/TCP", "8502/TCP"}
    assert open_ports(client, {"namespaceSelector": {}}) == set()
    assert ("NetworkPolicy", "client") not in render(client={"enabled": False})
    assert ("NetworkPolicy", "server") not in render(networkPolicy={"enabled": False})


def test_memory_follows_the_sizing_table():
    pages = "docs/performance.md", "tests/bench/README.md"
    manual = "".join((ROOT / page).read_text() for page in pages).replace(",", "")
    rows = re.findall(r"^\| (\d+) \| \d+ \| [^|]+ core \| (\d+) MiB", manual, re.M)
    assert len(rows) >= 3
    for agents, used in rows:
        chart = render(server={"agents": int(agents)})
        request, limit = mebibytes(chart["StatefulSet", "server"])
        assert int(used) + HEADROOM_MIB <= request <= int(used) + 512
        assert limit == 2 * request
    [idle] = re.findall(r"Idle client agent .* (\d+) MiB", manual)
    request, limit = mebibytes(render()["DaemonSet", "client"])
    assert int(idle) <= request <= limit - HEADROOM_MIB


def test_a_memory_request_from_the_values_gets_no_smaller_limit():
    own = {"resources": {"requests": {"memory": "8Gi"}}}
    chart = render(server=own, client=own)
    for workload in chart["StatefulSet", "server"], chart["DaemonSet", "client"]:
        assert resources(workload)["requests"]["memory"] == "8Gi"
        assert "limits" not in resources(workload)


def test_each_option_opens_only_its_own_server_port():
    ingress = {"podSelector": {"matchLabels": {"app": "ingress"}}}
    chart = render(
        server={"grpcTls": True},
        client={"login": {"enabled": True}},
        ui={"enabled": True},
        dns={"enabled": True},
        snapshotAgent={"enabled": True, "storage": "1Gi"},
        networkPolicy={"serverApiFrom": [ingress]},
    )
    server = chart["NetworkPolicy", "server"]
    clients = {"podSelector": chart["DaemonSet", "client"]["selector"]}
    backups = {"podSelector": chart["StatefulSet", "snapshot"]["selector"]}
    system = {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}
    assert open_ports(server, ingress) == open_ports(server, backups) == {"8501/TCP"}
    assert open_ports(server, clients) == CLUSTER | {"8501/TCP"}
    assert open_ports(server, {"namespaceSelector": {}}) == {"8503/TCP"}
    assert open_ports(server, {"namespaceSelector": system}) == {"8600/TCP", "8600/UDP"}


def test_the_number_of_servers_changes_no_pod_template():
    def templates(count):
        backups = {"enabled": True, "storage": "1Gi"}
        chart = render(server={"replicas": count}, snapshotAgent=backups)
        return [
            spec["template"] for spec in chart.values() if "template" in (spec or ())
        ]

    three = templates(3)
    assert len(three) == 3
    assert templates(1) == three == templates(5)


def test_logins_reach_only_ready_servers_and_verify_the_name_in_their_certificate():
    chart = render(client={"login": {"enabled": True}})
    assert not chart["Service", "login"].get("publishNotReadyAddresses")
    pod = chart["DaemonSet", "client"]["template"]["spec"]
    logout = pod["containers"][0]["lifecycle"]["preStop"]["exec"]
    for step in pod["initContainers"][0], logout:
        assert "-http-addr=https://a-login.default.svc:8501" in step["command"]
        assert "-tls-server-name=a-server.default.svc" in step["command"]


def test_the_values_of_an_older_release_render_the_same_objects():
    missing = dict.fromkeys(("ui", "dns", "snapshotAgent"))
    assert render(**missing, client={"login": None}) == render()


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ({"ui": {"enabled": True}}, "in networkPolicy.serverApiFrom"),
        ({"ui": {"ingress": {"enabled": True}}}, "needs ui.enabled"),
        ({"snapshotAgent": {"enabled": True}}, "snapshotAgent needs a destination"),
        (
            {
                "server": {"requireClientCertificate": True},
                "client": {"login": {"enabled": True}},
            },
            "client.login has no client certificate",
        ),
    ],
)
def test_values_that_cannot_work_are_rejected(capfd, values, error):
    with pytest.raises(subprocess.CalledProcessError):
        render(**values)
    assert error in capfd.readouterr().err


def test_the_values_of_the_consul_k8s_guide_open_both_ports_to_pods():
    [(_, values)] = blocks("docs/how-to/mesh/consul-k8s.md", "Prepare the servers")
    server = render(**yaml.safe_load(values))["NetworkPolicy", "server"]
    assert open_ports(server, {"namespaceSelector": {}}) == {"8501/TCP", "8503/TCP"}


THREE, ONE = '{"bootstrap_expect":3}', '{"bootstrap_expect":1}'


@pytest.mark.parametrize(
    ("started", "wanted", "action"),
    [
        (THREE, THREE, "read"),
        (THREE, ONE, "stop"),
        (None, ONE, "read"),
        ("", ONE, "read"),
        (THREE, None, "read"),
    ],
)
def test_the_startup_probe_stops_a_server_only_on_a_proven_difference(
    tmp_path, started, wanted, action
):
    [server] = render()["StatefulSet", "server"]["template"]["spec"]["containers"]
    *_, script = server["startupProbe"]["exec"]["command"]
    for directory, text in ("/tmp", started), ("/consul/config", wanted):
        name = directory.rpartition("/")[2]
        script = script.replace(f"{directory}/voters.json", name)
        if text is not None:
            (tmp_path / name).write_text(text)
    # The image has no other program, such as cmp.
    (tmp_path / "pyconsul").write_text("#!/bin/sh\necho read\n")
    (tmp_path / "pyconsul").chmod(0o755)
    done = subprocess.run(
        ["/bin/sh", "-c", "kill() { echo stop; }; " + script],
        cwd=tmp_path,
        env={"PATH": str(tmp_path)},
        capture_output=True,
        text=True,
    )
    assert (done.stdout.strip(), done.returncode) == (action, action == "stop")
