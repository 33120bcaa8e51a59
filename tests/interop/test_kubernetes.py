"""The auth method and auto-join, on a real Kubernetes API."""

from __future__ import annotations

import asyncio
import base64
import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
from foreign import needs
from polling import eventually
from real_kubernetes import RIGHTS, Kubernetes
from running_agent import RunningAgent

from pyconsul.agent.join_providers import DiscoverError, discover, kubeconfig

pytestmark = [pytest.mark.interop, needs("etcd", "kube-apiserver")]

ROOT = "11111111-2222-3333-4444-555555555555"
LOCKED = {
    "enabled": True,
    "default_policy": "deny",
    "tokens": {"initial_management": ROOT},
}


class Programs:
    """Logs in as the programs of a pod do."""

    def __init__(self, agent: RunningAgent, folder: Path) -> None:
        self._agent = agent
        self._bearer, self._sink = folder / "bearer", folder / "sink"

    def login(self, bearer: str) -> subprocess.CompletedProcess[str]:
        """Run ``pyconsul login``."""
        self._bearer.write_text(bearer)
        self._sink.unlink(missing_ok=True)
        return self._agent.run(
            "login",
            "-method=pods",
            f"-bearer-token-file={self._bearer}",
            f"-token-sink-file={self._sink}",
        )

    def identities(self) -> list[str]:
        """Return the services whose rights the last login gave."""
        said = self._agent.run(
            "acl", "token", "read", "-self", "-format=json", f"-token-file={self._sink}"
        )
        return [
            one["ServiceName"] for one in json.loads(said.stdout)["ServiceIdentities"]
        ]


def test_accounts_log_in(kubernetes: Kubernetes, agents: Any, tmp_path: Path) -> None:
    agent = agents("-dev", f"-hcl={json.dumps({'acl': LOCKED})}")
    for name in ("consul", "web", "guest"):
        kubernetes.add_account(name)
    kubernetes.allow("system:auth-delegator", "consul")
    method = {
        "Name": "pods",
        "Type": "kubernetes",
        "Config": {
            "Host": kubernetes.url,
            "CACert": kubernetes.authority,
            "ServiceAccountJWT": kubernetes.token("consul"),
        },
    }
    rule = {
        "AuthMethod": "pods",
        "Selector": 'serviceaccount.name != "guest"',
        "BindType": "service",
        "BindName": "${serviceaccount.namespace}-${serviceaccount.name}",
    }
    agent.put(f"/v1/acl/auth-method?token={ROOT}", method)
    agent.put(f"/v1/acl/binding-rule?token={ROOT}", rule)
    programs = Programs(agent, tmp_path)

    # Without this right, which the refusal names.
    refused = programs.login(kubernetes.token("web"))
    assert 'cannot get resource "serviceaccounts"' in refused.stderr
    reads = {"apiGroups": [""], "resources": ["serviceaccounts"], "verbs": ["get"]}
    role = {"metadata": {"name": "accounts"}, "rules": [reads]}
    kubernetes.ask("POST", f"{RIGHTS}/clusterroles", role)
    kubernetes.allow("accounts", "consul")
    eventually(
        lambda: programs.login(kubernetes.token("web")), lambda got: not got.returncode
    )
    assert programs.identities() == ["shop-web"]

    assert "Permission denied" in programs.login(kubernetes.token("guest")).stderr
    assert "audiences" in programs.login(kubernetes.token("web", "vault")).stderr
    kept = kubernetes.token("web")
    kubernetes.ask("DELETE", "/api/v1/namespaces/shop/serviceaccounts/web")
    assert programs.login(kept).returncode == 1


def add_pod(kubernetes, name, address, *, app="consul", ready="True", port=""):
    """Create a pod and set its status, as a kubelet would."""
    pods = "/api/v1/namespaces/shop/pods"
    annotations = {"consul.hashicorp.com/auto-join-port": port} if port else {}
    ports = [{"name": "serflan", "containerPort": 8301, "hostPort": 9301}]
    pod = {
        "metadata": {"name": name, "labels": {"app": app}, "annotations": annotations},
        "spec": {
            "serviceAccountName": "joiner",
            "containers": [{"name": "c", "image": "none", "ports": ports}],
        },
    }
    pod = kubernetes.ask("POST", pods, pod)
    pod["status"] |= {
        "phase": "Running",
        "podIP": address,
        "hostIP": "127.0.2.1",
        "conditions": [{"type": "Ready", "status": ready}],
    }
    kubernetes.ask("PUT", f"{pods}/{name}/status", pod)


def test_auto_join_finds_ready_pods(kubernetes, agents, tmp_path, monkeypatch):
    server = agents("-dev")
    kubernetes.add_account("joiner")
    lan = str(server.ports["serf_lan"])
    add_pod(kubernetes, "server", "127.0.0.1", app="server", port=lan)
    add_pod(kubernetes, "a", "127.0.1.1")
    add_pod(kubernetes, "b", "127.0.1.2", port="serflan")
    add_pod(kubernetes, "c", "127.0.1.3", ready="False")
    add_pod(kubernetes, "d", "127.0.1.4", port="nosuch")

    def found(settings=""):
        entry = f"provider=k8s namespace=shop label_selector=app=consul {settings}"
        try:
            return asyncio.run(discover(entry))
        except DiscoverError as error:
            return str(error)

    # Inside a pod, the provider uses the pod's service account.
    (tmp_path / "ca.crt").write_text(kubernetes.authority)
    (tmp_path / "token").write_text(kubernetes.token("joiner"))
    monkeypatch.setattr(kubeconfig, "SERVICE_ACCOUNT", tmp_path)
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "missing"))
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", kubernetes.url.rpartition(":")[2])
    assert 'cannot list resource "pods"' in found()
    rule = {"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]}
    role = {"metadata": {"name": "pods"}, "rules": [rule]}
    kubernetes.ask("POST", f"{RIGHTS}/clusterroles", role)
    kubernetes.allow("pods", "joiner")
    eventually(found, lambda result: result == ["127.0.1.1", "127.0.1.2:8301"])
    assert found("host_network=true") == ["127.0.2.1", "127.0.2.1:9301"]
    assert found("field_selector=metadata.name=a") == ["127.0.1.1"]

    ca = base64.b64encode(kubernetes.authority.encode()).decode()
    cluster = {"server": kubernetes.url, "certificate-authority-data": ca}
    config = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "k", "user": "u"}}],
        "clusters": [{"name": "k", "cluster": cluster}],
        "users": [{"name": "u", "user": {"tokenFile": "token"}}],
    }
    (file := tmp_path / "kubeconfig").write_text(json.dumps(config))
    entry = f"provider=k8s kubeconfig={file} namespace=shop label_selector=app=server"
    agents(f"-data-dir={tmp_path / 'data'}", f"-retry-join={entry}", node="c1")
    server.eventually("/v1/agent/members", lambda members: len(members) == 2)

    # The denial shows that the API server authenticated the client certificate.
    config["users"][0]["user"] = {
        "client-certificate": kubernetes.client.cert_file,
        "client-key": kubernetes.client.key_file,
    }
    file.write_text(json.dumps(config))
    assert 'User "server.dc1.consul" cannot list' in found(f"kubeconfig={file}")
    del cluster["certificate-authority-data"]
    file.write_text(json.dumps(config))
    assert "CERTIFICATE_VERIFY_FAILED" in found(f"kubeconfig={file}")
