"""A Helm release that an operator manages with the manual's commands."""

import json
import os
import subprocess
import time
from collections import Counter
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

from typed_docs import blocks, script

from .writer import Writer

README = "contrib/helm/pyconsul/README.md"
UPGRADE = (
    "helm upgrade pyconsul contrib/helm/pyconsul -n pyconsul --reset-then-reuse-values"
)
ONE_NODE = "--set server.antiAffinity=false,server.resources.requests.cpu=250m"
SERVERS = "--selector=app.kubernetes.io/component=server"
CLIENTS = "--selector=app.kubernetes.io/component=client"


def until(condition, timeout_s=120):
    """Return the first true result, ignoring failed requests until the timeout."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        with suppress(OSError):
            if result := condition():
                return result
        time.sleep(1)
    result = condition()
    assert result, f"timed out after {timeout_s} s"
    return result


def steps(section):
    """Return a section's blocks as shell commands, with the values for one node."""
    return [
        text.replace("helm install", f"helm install {ONE_NODE}")
        for text in script(blocks(README, section))
    ]


class Release:
    """The release ``pyconsul``, and a writer that runs from its installation on."""

    def __init__(self):
        self.home = Path(os.environ["STATE"], "home")
        self.keep = self.home / "pyconsul-secrets/keep"
        self.writer = None
        self._agent = ""

    def use_chart(self, checkout):
        (self.home / "contrib").unlink(missing_ok=True)
        (self.home / "contrib").symlink_to(checkout / "contrib")

    def install(self, checkout):
        self.run(self.installation(checkout))
        self.connect()
        self.writer = Writer(self.request)

    def installation(self, checkout):
        """Return the README's commands for the chart of a checkout."""
        self.use_chart(checkout)
        create = "kubectl create namespace pyconsul\n"
        label = "pod-security.kubernetes.io/enforce=restricted"
        before, after = "".join(steps("Install")).split(create)
        return f"{before}{create}kubectl label namespace pyconsul {label}\n{after}"

    def connect(self):
        self._agent = self.get("service pyconsul-client")["spec"]["clusterIP"]
        until(lambda: self.request("kv/connected", b"x"))

    def run(self, text, *, fails=False):
        """Return the output of shell commands, or their error if they must fail."""
        command = ["bash", "-ec", text]
        done = subprocess.run(
            command, cwd=self.home, capture_output=True, text=True, check=False
        )
        assert bool(done.returncode) == fails, f"{text}\n{done.stdout}{done.stderr}"
        return done.stderr if fails else done.stdout

    def operate(self, *texts):
        """Run commands with the operator's connection."""
        stop = "trap 'kill $(jobs -p) || true' EXIT"
        return self.run("\n".join([stop, *steps("Use the cluster"), *texts]))

    def kubectl(self, arguments):
        return self.run(f"kubectl -n pyconsul {arguments}")

    def get(self, what):
        return json.loads(self.kubectl(f"get -o json {what}"))

    def delete_pods(self, selector):
        """kubectl's own wait can hang if a StatefulSet replaces a pod meanwhile."""
        before = self.pod_ids("" if selector == "--all" else selector)
        self.kubectl(f"delete pods {selector} --wait=false")
        until(lambda: not before & self.pod_ids())

    def pod_ids(self, selector=""):
        return {pod["metadata"]["uid"] for pod in self.get(f"pods {selector}")["items"]}

    def request(self, path, body=None):
        """Call the client agent's Service over a new connection."""
        token = (self.keep / "management.token").read_text().strip()
        with closing(HTTPConnection(self._agent, 8500, timeout=20)) as connection:
            method = "GET" if body is None else "PUT"
            connection.request(method, f"/v1/{path}", body, {"X-Consul-Token": token})
            response = connection.getresponse()
            text = response.read().decode()
        if response.status != 200:
            raise OSError(f"status {response.status}: {text}")
        return json.loads(text or "null")

    def wait_for_voters(self, count):
        def peers():
            servers = self.request("operator/autopilot/health")["Servers"]
            return sorted((x["Name"], x["Voter"], x["Healthy"]) for x in servers)

        wanted = [(f"pyconsul-server-{number}", True, True) for number in range(count)]
        until(lambda: peers() == wanted)

    @contextmanager
    def procedure(self, name, *, voters=3, outage_s=0):
        """Check that no write is lost, and that writes resume within ``outage_s``."""
        start = time.monotonic()
        yield
        self.wait_for_voters(voters)
        until(lambda: not self.writer.since(0)[-1].error)
        writes = self.writer.since(start)
        errors = Counter(write.error for write in writes if write.error)
        times = sorted(write.ended for write in writes if not write.error)
        gap_s = max(b - a for a, b in zip([start, *times], times, strict=False))
        print(
            f"\n{name}: {times[-1] - start:.0f} s, {errors.total()} of {len(writes)}",
            f"writes failed, longest time without a write {gap_s:.1f} s",
        )
        acknowledged = {write.key for write in self.writer.since(0) if not write.error}
        assert not acknowledged - set(self.request("kv/load/?keys&consistent"))
        assert gap_s <= outage_s if outage_s else not errors, errors
        assert not [
            pod["metadata"]["name"]
            for pod in self.get("pods")["items"]
            for kind in ("initContainerStatuses", "containerStatuses")
            for container in pod["status"].get(kind, ())
            if container["restartCount"]
        ], "a container has exited"
