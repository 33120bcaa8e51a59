"""Run the pods of an installed Helm chart as processes, in place of a kubelet.

Each pod gets a directory for its volumes and its own loopback address. There is no
cluster DNS, so the servers' names are replaced by their addresses.
"""

from __future__ import annotations

import base64
import os
import random
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from foreign import running

SERVICE = "pyconsul-server.pyconsul.svc"
NETWORK = "127.{}.{}.".format(*random.SystemRandom().sample(range(100, 250), 2))
SERVERS = [f"{NETWORK}1{number}" for number in range(3)]
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
_CORE = "/api/v1/namespaces/pyconsul"


class Pod(ExitStack):
    """A pod of the workload ``kind``, which runs until it is closed."""

    def __init__(self, kubernetes, folder, kind, name, address):
        super().__init__()
        self._kubernetes, self.name, self.address = kubernetes, name, address
        self.folder = folder / name
        path = f"/apis/apps/v1/namespaces/pyconsul/{kind}/{name.rpartition('-')[0]}"
        self.spec = kubernetes.ask("GET", path)["spec"]["template"]["spec"]
        [self.container] = self.spec["containers"]
        self._variables = {"POD_IP": address, "POD_NAME": name, "NODE_NAME": "a.test"}
        self._environment = self._variables | {
            "PATH": PATH,
            "CONSUL_HTTP_ADDR": f"{address}:8500",
            "CONSUL_TLS_SERVER_NAME": SERVICE,
        }

    def __enter__(self):
        self._mount_volumes()
        for container in self.spec.get("initContainers", ()):
            done = self.exec(container["command"])
            assert done.returncode == 0, done.stderr
        words = self._local(
            [*self.container["command"], *self.container.get("args", ())]
        )
        if "-data-dir" in " ".join(words):
            words += [f"-client={self.address}", "-retry-interval=1s"]
        self.enter_context(running(self.folder / "log", *words, **self._environment))
        return self

    def exec(self, command):
        """Run a probe's, a hook's or an init container's command."""
        return subprocess.run(
            self._local(command),
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    def _local(self, texts):
        replacements = {f"$({name})": value for name, value in self._variables.items()}
        replacements |= {
            " /tmp/": f" {self.folder}/tmp/",
            "/consul/": f"{self.folder}/consul/",
            "0.0.0.0": self.address,
            "pyconsul-login.pyconsul.svc": SERVERS[0],
            "pyconsul-join.pyconsul.svc": SERVERS[0],
            f'["{SERVICE}"]': f'["{SERVERS[0]}"]',
            "//pyconsul-server-": f"//{NETWORK}1",
            f".{SERVICE}:": ":",
        }
        for old, new in replacements.items():
            texts = [text.replace(old, new) for text in texts]
        return texts

    def _mount_volumes(self):
        volumes = {volume["name"]: volume for volume in self.spec["volumes"]}
        for mount in self.container["volumeMounts"]:
            root = self.folder / mount["mountPath"].lstrip("/")
            root.mkdir(parents=True, exist_ok=True)
            for name, text in self._files(volumes.get(mount["name"], {})).items():
                (root / name).parent.mkdir(exist_ok=True)
                (root / name).write_text(*self._local([text]))

    def _files(self, volume):
        ask = self._kubernetes.ask
        if source := volume.get("configMap"):
            return ask("GET", f"{_CORE}/configmaps/{source['name']}")["data"]
        if source := volume.get("secret"):
            data = ask("GET", f"{_CORE}/secrets/{source['secretName']}")["data"]
            items = source.get("items") or [{"key": key, "path": key} for key in data]
            return {x["path"]: base64.b64decode(data[x["key"]]).decode() for x in items}
        if source := volume.get("projected"):
            [token] = [item["serviceAccountToken"] for item in source["sources"]]
            pod = {"metadata": {"name": self.name}, "spec": self.spec}
            ask("POST", f"{_CORE}/pods", pod)
            spec = {
                "audiences": [token["audience"]],
                "expirationSeconds": token["expirationSeconds"],
                "boundObjectRef": {"kind": "Pod", "name": self.name},
            }
            path = f"{_CORE}/serviceaccounts/{self.spec['serviceAccountName']}/token"
            return {token["path"]: ask("POST", path, {"spec": spec})["status"]["token"]}
        return {}
