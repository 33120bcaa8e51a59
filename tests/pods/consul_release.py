"""A release of HashiCorp's chart with two mesh services, managed as the guide says."""

import base64
import json
import os
import ssl
import subprocess
import time
from collections import Counter
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPSConnection
from itertools import pairwise
from types import SimpleNamespace

from . import consul_images as images
from .bed import HERE, ROOT
from .release import until
from .writer import Writer

BY_KUBERNETES, BY_CONSUL = "http://web.apps/", "http://web.virtual.consul/"
"""The second name needs a server for each lookup."""


def longest_gap(times):
    return max(b - a for a, b in pairwise(times))


def values(image, servers):
    return {
        "global": {
            "name": "consul",
            "image": image,
            "imageK8S": images.K8S,
            "imageConsulDataplane": images.DATAPLANE,
            "tls": {"enabled": True},
            "gossipEncryption": {"autoGenerate": True},
            "acls": {"manageSystemACLs": True},
        },
        "server": {"replicas": servers, "affinity": ""},
        "client": {"enabled": True},
        "syncCatalog": {"enabled": True, "toK8S": False},
        "terminatingGateways": {"enabled": True},
    }


def application(name, image, command):
    """Return the objects of a service whose pod gets a sidecar."""
    metadata = {"name": name, "namespace": "apps"}
    unsynced = {"consul.hashicorp.com/service-sync": "false"}
    injected = {"consul.hashicorp.com/connect-inject": "true"}
    container = {"name": "app", "image": image, "command": command}
    container["ports"] = [{"containerPort": 8080}]
    ports = [{"port": 80, "targetPort": 8080}]
    return [
        {"kind": "ServiceAccount", "metadata": metadata},
        {
            "kind": "Service",
            "metadata": {**metadata, "annotations": unsynced},
            "spec": {"selector": {"app": name}, "ports": ports},
        },
        {
            "kind": "Pod",
            "metadata": {**metadata, "labels": {"app": name}, "annotations": injected},
            "spec": {"serviceAccountName": name, "containers": [container]},
        },
    ]


class ConsulRelease:
    """The release ``consul``, with writes and mesh calls from its installation on."""

    def __init__(self):
        self.pyconsul = images.pyconsul_image()
        self.environment = {
            "NAMESPACE": "consul",
            "RELEASE": "consul",
            "CHART": os.environ["CONSUL_CHART"],
            "CHART_VERSION": "1.9.11",
            "CONSUL_IMAGE": images.CONSUL,
            "PYCONSUL_IMAGE": self.pyconsul,
        }
        self.writer = None
        self.token, self._tls = "", None

    def run(self, text, *, fails=False, stdin=""):
        """Return the output of shell commands."""
        done = subprocess.run(
            ["bash", "-ec", text],
            cwd=ROOT,
            env=os.environ | self.environment,
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert bool(done.returncode) == fails, f"{text}\n{done.stdout}"
        return done.stdout

    def kubectl(self, arguments):
        return self.run(f"kubectl -n consul {arguments}")

    def get(self, what):
        return json.loads(self.kubectl(f"get -o json {what} 2>/dev/null"))

    def apply(self, *objects):
        items = [{"apiVersion": "v1", **one} for one in objects]
        text = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
        self.run("kubectl apply -f -", stdin=text)

    def secret(self, name, key):
        return base64.b64decode(self.get(f"secret {name}")["data"][key]).decode()

    def install(self, values):
        self.servers = values["server"]["replicas"]
        command = 'helm install consul "$CHART" -n consul --create-namespace -f -'
        self.run(f"{command} --timeout 10m", stdin=json.dumps(values))
        self.wait_for_pods()
        if "acls" in values["global"]:
            self.token = self.secret("consul-bootstrap-acl-token", "token")
        if "tls" in values["global"]:
            ca = self.secret("consul-ca-cert", "tls.crt")
            self._tls = ssl.create_default_context(cadata=ca)
            self._tls.check_hostname = False
        self.address = self.get("service consul-ui")["spec"]["clusterIP"]
        self._start_mesh()
        self._root = self.request("connect/ca/roots")["ActiveRootID"]
        self.writer = Writer(self.request)

    def _start_mesh(self):
        server = ["python3", "-m", "http.server", "--directory=/home", "8080"]
        intention = {
            "apiVersion": "consul.hashicorp.com/v1alpha1",
            "kind": "ServiceIntentions",
            "metadata": {"name": "web", "namespace": "apps"},
            "spec": {
                "destination": {"name": "web"},
                "sources": [{"name": "caller", "action": "allow"}],
            },
        }
        self.apply(
            {"kind": "Namespace", "metadata": {"name": "apps"}},
            intention,
            *application("web", self.pyconsul, server),
        )
        self.replace_caller()

    def replace_caller(self):
        """Start a new dataplane, because its backoff grows with each reconnection."""
        source = (HERE / "mesh_caller.py").read_text()
        command = ["python3", "-c", source, BY_KUBERNETES, BY_CONSUL]
        self.kubectl("delete -n apps pod caller --ignore-not-found --grace-period=1")
        self.apply(*application("caller", self.pyconsul, command))
        self.kubectl("wait -n apps pods --all --for=condition=Ready --timeout=5m")
        self.wait_for_mesh()

    def wait_for_pods(self):
        kinds = "statefulsets,daemonsets,deployments"
        self.kubectl(f"rollout status {kinds} --timeout=10m")
        self.kubectl("wait deployments --all --for=condition=Available --timeout=5m")

    def wait_for_mesh(self):
        def passes():
            calls = self.calls(time.time() - 5)
            return len(calls) > 10 and not any(error for _, _, error in calls)

        until(passes, 300)

    def calls(self, since):
        lines = self.kubectl("logs -n apps caller -c app").splitlines()
        return [call for call in map(json.loads, lines) if call[1] >= since]

    def request(self, path, body=None, *, address=None, method=None):
        """Call a ready server, or the agent at an address, over a new connection."""
        if self._tls:
            target = (address, 8501) if address else (self.address, 443)
            connection = HTTPSConnection(*target, timeout=20, context=self._tls)
        else:
            target = (address, 8500) if address else (self.address, 80)
            connection = HTTPConnection(*target, timeout=20)
        with closing(connection):
            method = method or ("GET" if body is None else "PUT")
            headers = {"X-Consul-Token": self.token}
            connection.request(method, f"/v1/{path}", body, headers)
            response = connection.getresponse()
            text = response.read().decode()
        if response.status != 200:
            raise OSError(f"status {response.status}: {text}")
        return json.loads(text or "null")

    def client_address(self):
        (pod,) = self.get("pods -l component=client")["items"]
        return pod["status"]["podIP"]

    def programs(self):
        """Return the programs of the live agents, as the client agent sees them."""
        members = self.request("agent/members", address=self.client_address())
        return [
            "pyconsul" if "pyconsul" in member["Tags"] else "consul"
            for member in members
            if member["Status"] == 1
        ]

    def is_healthy(self):
        servers = self.request("operator/autopilot/health")["Servers"]
        return [x["Voter"] and x["Healthy"] for x in servers] == [True] * self.servers

    @contextmanager
    def procedure(self, name, program, *, outage_s, may_exit=()):
        """Check the data and the traffic. The block's result gets the figures."""
        start, wall = time.monotonic(), time.time()
        figures = SimpleNamespace(failed_share={}, longest_failure_s={})
        with self._watching_exits() as figures.exits:
            yield figures
            until(self.is_healthy)
            until(lambda: self.programs() == [program] * (self.servers + 1))
            until(lambda: self.request("kv/x", b"x", address=self.client_address()))
            until(lambda: not self.writer.since(0)[-1].error)
            end, ended = time.monotonic(), time.time()
            self.wait_for_pods()
            self.wait_for_mesh()
        writes = [write for write in self.writer.since(start) if write.began < end]
        times = sorted(write.ended for write in writes if not write.error)
        gap_s = longest_gap([start, *times])
        print(
            f"\n{name}: {end - start:.0f} s, {len(writes) - len(times)} of",
            f"{len(writes)} writes failed, longest time without a write {gap_s:.1f} s",
        )
        calls = [call for call in self.calls(wall) if call[1] < ended]
        for url in (BY_KUBERNETES, BY_CONSUL):
            errors = Counter(error for called, _, error in calls if called == url)
            total = errors.total()
            figures.failed_share[url] = 1 - errors.pop("", 0) / total
            passed = sorted(at for called, at, e in calls if called == url and not e)
            longest_s = figures.longest_failure_s[url] = longest_gap(
                [wall, *passed, ended]
            )
            print(
                f"{url}: {errors.total()} of {total} failed, longest time without a",
                f"response {longest_s:.1f} s",
                dict(errors) or "",
            )
        print("Exited containers:", sorted(figures.exits) or "none")
        acknowledged = {write.key for write in self.writer.since(0) if not write.error}
        assert not acknowledged - set(self.request("kv/load/?keys&consistent"))
        assert self.request("connect/ca/roots")["ActiveRootID"] == self._root
        assert gap_s <= outage_s
        assert not {x for x in figures.exits if not x.startswith(tuple(may_exit))}

    @contextmanager
    def _watching_exits(self):
        """Collect the pods whose containers restart, even if those pods are deleted."""
        template = "{.metadata.uid} {.metadata.name} {.status..restartCount}{'\\n'}"
        command = ["kubectl", "get", "pods", "-A", "--watch", f"-ojsonpath={template}"]
        path = os.path.join(os.environ["STATE"], "restarts")
        before = {
            pod["metadata"]["uid"]: sum(
                container["restartCount"]
                for kind in ("initContainerStatuses", "containerStatuses")
                for container in pod["status"].get(kind, ())
            )
            for pod in self.get("pods -A")["items"]
        }
        exits = set()
        with open(path, "w") as file, subprocess.Popen(command, stdout=file) as watch:
            try:
                yield exits
                assert watch.poll() is None, "the watch has ended early"
            finally:
                watch.kill()
        with open(path) as file:
            for uid, name, *counts in map(str.split, file):
                if sum(map(int, counts)) > before.get(uid, 0):
                    exits.add(name)
