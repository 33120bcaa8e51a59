"""Follow the Helm chart's README on a real Kubernetes API, and run its pods."""

from __future__ import annotations

import json
import shutil
import socket
import ssl
import subprocess
import urllib.request
from contextlib import ExitStack

import pytest
from chart_pods import NETWORK, PATH, SERVERS, SERVICE, Pod
from foreign import needs
from polling import eventually
from scale import soak_only
from typed_docs import ROOT, blocks, script

pytestmark = [
    pytest.mark.interop,
    soak_only(),
    pytest.mark.timeout(300),
    needs("etcd", "kube-apiserver", "helm", "kubectl", "dig"),
]

OPTIONS = ("Web UI", "Forward cluster DNS", "One token per client agent", "Backups")
UPGRADE = "helm upgrade pyconsul contrib/helm/pyconsul -n pyconsul --reuse-values"
SCHEDULING = {
    "priorityClassName": "consul",
    "topologySpreadConstraints": [
        {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}
    ],
    "extraEnv": [{"name": "TZ", "value": "UTC"}],
    "extraVolumes": [{"name": "extra", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "extra", "mountPath": "/extra"}],
}


class Operator:
    """A shell with ``kubectl``, ``helm`` and, once it exists, the cluster's token."""

    def __init__(self, kubernetes, folder):
        self._kubernetes, self.folder = kubernetes, folder
        self.keep = folder / "pyconsul-secrets" / "keep"
        shutil.copytree(ROOT / "contrib/helm", folder / "contrib/helm")
        self._environment = {
            "PATH": PATH,
            "HOME": str(folder),
            "KUBECONFIG": str(kubernetes.write_kubeconfig(folder / "kubeconfig")),
            "IMAGE": "registry.test/pyconsul",
            "API_SERVER": kubernetes.url,
            "DNS_IP": "10.0.0.53",
        }

    def run(self, text):
        login = f"""[ -d {self.keep} ] && . {self.keep}/env.sh
            export CONSUL_HTTP_ADDR=https://{SERVERS[0]}:8501
            export CONSUL_TLS_SERVER_NAME={SERVICE}"""
        done = subprocess.run(
            ["bash", "-ec", f"{login}\n{text}"],
            cwd=self.folder,
            env=self._environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        assert "Warning" not in done.stderr
        return done.stdout

    def follow(self, section):
        text = "".join(script(blocks("contrib/helm/pyconsul/README.md", section)))
        # This cluster has no controllers, so no rollout ever ends.
        self.run(text.replace("rollout status", "get"))

    def spec(self, group, kind, name):
        path = f"/{group}/v1/namespaces/pyconsul/{kind}/pyconsul-{name}"
        return self._kubernetes.ask("GET", path)["spec"]

    def pod(self, kind, name, address):
        return Pod(self._kubernetes, self.folder, kind, f"pyconsul-{name}", address)

    def start_servers(self, stack):
        pods = [
            stack.enter_context(self.pod("statefulsets", f"server-{number}", address))
            for number, address in enumerate(SERVERS)
        ]
        probe = pods[0].container["readinessProbe"]["exec"]["command"]
        eventually(lambda: pods[0].exec(probe), lambda done: not done.returncode)

    def tls(self):
        """Return a context that verifies the CA, and has no client certificate."""
        context = ssl.create_default_context(cafile=self.keep / "tls/ca.pem")
        context.check_hostname = False
        return context

    def get(self, path, token=None):
        token = token or (self.keep / "management.token").read_text().strip()
        url = f"https://{SERVERS[0]}:8501{path}"
        request = urllib.request.Request(url, headers={"X-Consul-Token": token})
        with urllib.request.urlopen(
            request, timeout=20, context=self.tls()
        ) as response:
            return response.read().decode()


def test_the_readme_installs_a_cluster_and_enables_each_option(kubernetes, tmp_path):
    operator = Operator(kubernetes, tmp_path)
    operator.run("helm lint --strict contrib/helm/pyconsul")
    operator.follow("Install")
    servers = operator.spec("apis/apps", "statefulsets", "server")
    budget = operator.spec("apis/policy", "poddisruptionbudgets", "server")
    assert (budget["maxUnavailable"], budget["selector"]) == (1, servers["selector"])
    assert servers["replicas"] == 3
    policy = operator.spec("apis/networking.k8s.io", "networkpolicies", "server")
    assert policy["podSelector"] == servers["selector"]

    with ExitStack() as stack:
        operator.start_servers(stack)
        stack.enter_context(operator.pod("daemonsets", "client-a", f"{NETWORK}20"))
        # The controller manager publishes this ConfigMap in a real cluster.
        root_ca = {"ca.crt": kubernetes.authority}
        body = {"metadata": {"name": "kube-root-ca.crt"}, "data": root_ca}
        kubernetes.ask("POST", "/api/v1/namespaces/pyconsul/configmaps", body)
        for section in OPTIONS:
            operator.follow(section)
        eventually(lambda: "a.test" in operator.run("pyconsul catalog nodes"))
        peers = "pyconsul operator raft list-peers"
        eventually(lambda: operator.run(peers).count("true") == 3)
        with pytest.raises(OSError, match=r"(?i)certificate|reset|closed|EOF|pipe"):
            operator.get("/v1/status/leader")

    values = {"server": SCHEDULING | {"grpcTls": True}, "snapshotAgent": SCHEDULING}
    (tmp_path / "more.json").write_text(json.dumps(values))
    operator.run(f"{UPGRADE} -f more.json")
    for role in ("server", "snapshot"):
        workload = operator.spec("apis/apps", "statefulsets", role)
        pod = workload["template"]["spec"]
        [spread], [container] = pod["topologySpreadConstraints"], pod["containers"]
        assert spread["labelSelector"] == workload["selector"]
        assert pod["priorityClassName"] == "consul"
        assert container["env"][-1:] == SCHEDULING["extraEnv"]
        assert container["volumeMounts"][-1:] == SCHEDULING["extraVolumeMounts"]
        assert pod["volumes"][-1:] == SCHEDULING["extraVolumes"]

    with ExitStack() as stack:
        operator.start_servers(stack)
        client = stack.enter_context(
            operator.pod("daemonsets", "client-b", f"{NETWORK}21")
        )
        backups = stack.enter_context(operator.pod("statefulsets", "snapshot-1", ""))
        check_ui(operator, servers["selector"])
        check_dns(operator, servers["selector"])
        check_grpc(operator)
        check_backups(operator, backups)
        check_login(operator, client)


def check_ui(operator, servers):
    [rule] = operator.spec("apis/networking.k8s.io", "ingresses", "ui")["rules"]
    assert [path["path"] for path in rule["http"]["paths"]] == ["/", "/ui"]
    service = operator.spec("api", "services", "ui")
    assert service["selector"] == servers["matchLabels"]
    assert "<html" in operator.get("/")


def check_dns(operator, servers):
    service = operator.spec("api", "services", "dns")
    assert service["clusterIP"] == "10.0.0.53"
    assert service["selector"] == servers["matchLabels"]
    query = f"dig +short @{SERVERS[0]} -p 8600 consul.service.consul"
    eventually(lambda: operator.run(query).split(), lambda ips: sorted(ips) == SERVERS)


def check_grpc(operator):
    ports = operator.spec("api", "services", "server")["ports"]
    [port] = [port["port"] for port in ports if port["name"] == "grpc-tls"]
    context = operator.tls()
    context.check_hostname = True
    context.set_alpn_protocols(["h2"])
    with (
        socket.create_connection((SERVERS[1], port), 20) as connection,
        context.wrap_socket(connection, server_hostname=SERVICE) as tls,
    ):
        assert tls.selected_alpn_protocol() == "h2"


def check_backups(operator, pod):
    [archive] = eventually(lambda: list(pod.folder.glob("consul/backups/*.snap.enc")))
    key = f"-encryption-key-file={operator.keep}/backup.key"
    assert "Index" in operator.run(f"pyconsul snapshot inspect {key} {archive}")
    path = "/v1/catalog/service/consul-snapshot"
    [instance] = eventually(lambda: json.loads(operator.get(path)))
    assert instance["Node"] == "pyconsul-server-1"


def check_login(operator, pod):
    # Only the agent itself, with its new token, can write its node's metadata.
    path = "/v1/catalog/nodes?node-meta=kubernetes-node:a.test"
    [node] = eventually(lambda: json.loads(operator.get(path)))
    assert node["Node"] == pod.name
    secret = (pod.folder / "consul/login/token").read_text()
    token = json.loads(operator.get("/v1/acl/token/self", secret))
    assert token["NodeIdentities"] == [{"NodeName": pod.name, "Datacenter": "dc1"}]
    assert not token.keys() & {"Policies", "Roles", "ServiceIdentities"}
    shared = json.loads((operator.keep / "cluster.json").read_text())["agents"]
    files = [path for path in pod.folder.glob("consul/secrets/**/*") if path.is_file()]
    assert files
    assert not any(shared in path.read_text() for path in files)
    assert not pod.exec(pod.container["lifecycle"]["preStop"]["exec"]["command"]).stderr
    assert token["AccessorID"] not in operator.get("/v1/acl/tokens")
