"""Catalog sync and the injector of consul-k8s, set up as their guide says."""

from __future__ import annotations

import base64
import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from chart_pods import NETWORK, PATH
from foreign import needs, running
from mesh_proxies.real_dataplane import DATAPLANE, dataplane
from polling import eventually
from real_kubernetes import api_server
from running_agent import free_port
from typed_docs import blocks

CONSUL_K8S = os.environ.get("CONSUL_K8S", "")
pytestmark = [
    pytest.mark.interop,
    needs("etcd", "kube-apiserver", "unshare"),
    pytest.mark.skipif(
        not CONSUL_K8S,
        reason="CONSUL_K8S is not set to the path of consul-k8s-control-plane",
    ),
]

ROOT = "11111111-2222-3333-4444-555555555555"
SHOP = "/api/v1/namespaces/shop"
ENDPOINT = "192.0.2.7"
"""Kubernetes rejects a loopback address as an endpoint. Nothing dials this one."""
RESOURCES = {
    "consul.hashicorp.com/v1alpha1": """ControlPlaneRequestLimit ExportedServices
        GatewayClassConfig GatewayPolicy IngressGateway JWTProvider Mesh MeshService
        PeeringAcceptor PeeringDialer ProxyDefaults Registration RouteAuthFilter
        RouteRetryFilter RouteTimeoutFilter SamenessGroup ServiceDefaults
        ServiceIntentions ServiceResolver ServiceRouter ServiceSplitter
        TerminatingGateway""",
    "gateway.networking.k8s.io/v1beta1": """Gateway GatewayClass HTTPRoute
        ReferenceGrant""",
    "gateway.networking.k8s.io/v1alpha2": "TCPRoute",
}
IN_A_POD = """account=/var/run/secrets/kubernetes.io/serviceaccount
    mount -t tmpfs none /var/run; mkdir -p $account; cp account/* $account; exec "$@"
"""
"""The injector reads its service account from a fixed path, in a private mount."""


@pytest.fixture
def kubernetes(tmp_path_factory):
    """A separate API server for each test, because catalog sync copies all Services."""
    with api_server(tmp_path_factory.mktemp("kubernetes")) as api:
        api.ask("POST", "/api/v1/namespaces", {"metadata": {"name": "consul"}})
        yield api


@pytest.fixture
def server(kubernetes, agents, tmp_path):
    """The agent, its gRPC port and the guide's connection flags."""
    files, https, grpc = kubernetes.client, free_port(), free_port()
    tls = {name: getattr(files, name) for name in ("ca_file", "cert_file", "key_file")}
    acl = {"enabled": True, "default_policy": "deny"}
    settings = {
        "acl": acl | {"tokens": {"initial_management": ROOT}},
        "tls": {"defaults": tls},
        "ports": {"https": https, "grpc_tls": grpc},
    }
    agent = agents("-dev", f"-hcl={json.dumps(settings)}")
    follow_the_guide(kubernetes, agent, tmp_path)
    flags = [
        f"-kubeconfig={kubernetes.write_kubeconfig(tmp_path / 'kubeconfig')}",
        *("-addresses=127.0.0.1", f"-grpc-port={grpc}", f"-http-port={https}"),
        *("-use-tls", f"-ca-cert-file={files.ca_file}"),
        *("-tls-server-name=server.dc1.consul", "-auth-method-name=controllers"),
    ]
    return agent, grpc, flags


def add_controller(kubernetes, name):
    """Create a controller's service account, and return its token."""
    accounts = "/api/v1/namespaces/consul/serviceaccounts"
    kubernetes.ask("POST", accounts, {"metadata": {"name": name}})
    kubernetes.allow("cluster-admin", name, "consul")
    token = kubernetes.ask("POST", f"{accounts}/{name}/token", {"spec": {}})
    return token["status"]["token"]


def define_resources(kubernetes):
    """Create schemaless definitions of the resources that the injector watches."""
    schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    for api, kinds in RESOURCES.items():
        group, name = api.split("/")
        version = {"name": name, "served": True, "storage": True}
        version |= {
            "schema": {"openAPIV3Schema": schema},
            "subresources": {"status": {}},
        }
        for kind in kinds.split():
            plural = f"{kind.lower()}s"
            scope = "Cluster" if kind.startswith("GatewayClass") else "Namespaced"
            spec = {"group": group, "scope": scope, "versions": [version]}
            spec["names"] = {"kind": kind, "plural": plural}
            approval = {"api-approved.kubernetes.io": "unapproved, for a test"}
            metadata = {"name": f"{plural}.{group}", "annotations": approval}
            path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
            kubernetes.ask("POST", path, {"metadata": metadata, "spec": spec})
        eventually(
            lambda api=api, name=plural: kubernetes.ask("GET", f"/apis/{api}/{name}")
        )


def follow_the_guide(kubernetes, agent, folder):
    kubernetes.add_account("reviewer")
    kubernetes.allow("cluster-admin", "reviewer")
    (folder / "reviewer.jwt").write_text(kubernetes.token("reviewer"))
    (folder / "kubernetes-ca.pem").write_text(kubernetes.authority)
    [(_, commands)] = blocks(
        "docs/how-to/mesh/consul-k8s.md", "Create the auth methods"
    )
    environment = {
        "PATH": PATH,
        "API_SERVER": kubernetes.url,
        "CONSUL_HTTP_TOKEN": ROOT,
    }
    environment["CONSUL_HTTP_ADDR"] = f"127.0.0.1:{agent.ports['http']}"
    subprocess.run(["bash", "-ec", commands], cwd=folder, env=environment, check=True)


def install_injector(kubernetes, folder, port):
    """Create the injector's service account, certificate and webhook."""
    (folder / "account").mkdir()
    (folder / "account/ca.crt").write_text(kubernetes.authority)
    (folder / "account/token").write_text(add_controller(kubernetes, "injector"))
    (folder / "account/namespace").write_text("consul")
    files = kubernetes.client
    shutil.copy(files.cert_file, folder / "tls.crt")
    shutil.copy(files.key_file, folder / "tls.key")
    ca = base64.b64encode(Path(files.ca_file).read_bytes()).decode()
    rule = {"operations": ["CREATE"], "resources": ["pods"]}
    webhook = {
        "name": "inject.consul.test",
        "clientConfig": {"url": f"https://127.0.0.1:{port}/mutate", "caBundle": ca},
        "rules": [rule | {"apiGroups": [""], "apiVersions": ["v1"]}],
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
    }
    path = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations"
    kubernetes.ask("POST", path, {"metadata": {"name": "a"}, "webhooks": [webhook]})


def start_pod(kubernetes):
    """Create a pod, and do the work of the kubelet and the endpoints controller."""
    kubernetes.add_account("web")
    annotations = {
        "consul.hashicorp.com/connect-inject": "true",
        "consul.hashicorp.com/transparent-proxy": "false",
        "consul.hashicorp.com/connect-service-upstreams": f"db:{free_port()}",
    }
    container = {"name": "web", "image": "none", "ports": [{"containerPort": 8080}]}
    spec = {"serviceAccountName": "web", "nodeName": "n", "containers": [container]}
    pod = {"metadata": {"name": "web-1", "annotations": annotations}, "spec": spec}
    eventually(
        lambda: kubernetes.ask("POST", f"{SHOP}/pods?dryRun=All", pod),
        lambda admitted: len(admitted["spec"]["containers"]) == 2,
    )
    pod = kubernetes.ask("POST", f"{SHOP}/pods", pod)
    pod["status"] |= {
        "phase": "Running",
        "podIP": f"{NETWORK}30",
        "hostIP": "127.0.0.9",
    }
    kubernetes.ask("PUT", f"{SHOP}/pods/web-1/status", pod)
    service = {"metadata": {"name": "web"}, "spec": {"ports": [{"port": 8080}]}}
    kubernetes.ask("POST", f"{SHOP}/services", service)
    return pod


def set_endpoints(kubernetes, field):
    target = {"kind": "Pod", "name": "web-1", "namespace": "shop"}
    subset = {
        field: [{"ip": ENDPOINT, "targetRef": target}],
        "ports": [{"port": 8080}],
    }
    body = {"metadata": {"name": "web"}, "subsets": [subset]}
    kubernetes.ask("PUT", f"{SHOP}/endpoints/web", body)


def add_resource(kubernetes, kind, spec):
    api = "consul.hashicorp.com/v1alpha1"
    body = {"apiVersion": api, "kind": kind, "metadata": {"name": "web"}, "spec": spec}
    path = f"/apis/{api}/namespaces/shop/{kind.lower()}s"
    kubernetes.ask("POST", path, body)
    eventually(
        lambda: kubernetes.ask("GET", f"{path}/web").get("status", {}),
        lambda status: [x["status"] for x in status.get("conditions", ())] == ["True"],
    )


def test_catalog_sync_works_in_both_directions(kubernetes, server, tmp_path):
    agent, _, connection = server
    (tmp_path / "bearer").write_text(add_controller(kubernetes, "catalog-sync"))
    outside = {"Node": "vm", "Address": "127.0.0.9", "Service": {"Service": "billing"}}
    agent.put(f"/v1/catalog/register?token={ROOT}", outside)
    services = f"{SHOP}/services"
    # Neither program connects to the addresses of this service.
    spec = {"ports": [{"name": "http", "port": 80}], "externalIPs": ["192.0.2.7"]}
    kubernetes.ask("POST", services, {"metadata": {"name": "front"}, "spec": spec})
    sync = (
        *(CONSUL_K8S, "sync-catalog", *connection),
        f"-consul-login-bearer-token-file={tmp_path}/bearer",
        *(f"-listen=127.0.0.1:{free_port()}", f"-metrics-port={free_port()}"),
        *("-allow-k8s-namespace=*", "-k8s-write-namespace=shop"),
        "-consul-write-interval=1s",
    )
    outside_a_pod = {"KUBERNETES_SERVICE_HOST": "", "KUBERNETES_SERVICE_PORT": ""}
    with running(tmp_path / "sync.log", *sync, **outside_a_pod):
        front = f"/v1/catalog/service/front?token={ROOT}"
        [instance] = agent.eventually(front, bool, 60)
        assert (instance["Node"], instance["ServicePort"]) == ("k8s-sync", 80)
        assert instance["ServiceAddress"] == "192.0.2.7"
        billing = eventually(lambda: kubernetes.ask("GET", f"{services}/billing"))
        assert billing["spec"]["externalName"] == "billing.service.consul"

        kubernetes.ask("DELETE", f"{services}/front")
        agent.eventually(front, lambda instances: not instances, 60)
        agent.put(f"/v1/catalog/deregister?token={ROOT}", {"Node": "vm"})
        eventually(
            lambda: kubernetes.ask("GET", services)["items"],
            lambda items: "billing" not in [x["metadata"]["name"] for x in items],
        )


def test_a_pod_becomes_a_service_with_a_sidecar(kubernetes, server, tmp_path):
    agent, grpc, connection = server
    files, webhook = kubernetes.client, free_port()
    define_resources(kubernetes)
    install_injector(kubernetes, tmp_path, webhook)
    injector = [
        *("unshare", "--mount", "sh", "-ec", IN_A_POD, "-"),
        *(CONSUL_K8S, "inject-connect", *connection),
        *("-allow-k8s-namespace=*", "-acl-auth-method=pods"),
        *(f"-consul{name}-image=none" for name in ("", "-dataplane", "-k8s")),
        *(f"-tls-cert-dir={tmp_path}", f"-listen=127.0.0.1:{webhook}"),
    ]
    in_cluster = {
        "KUBERNETES_SERVICE_HOST": "127.0.0.1",
        "KUBERNETES_SERVICE_PORT": kubernetes.url.rpartition(":")[2],
    }

    def wait(path, condition):
        return agent.eventually(f"/v1/{path}token={ROOT}", condition, 60)

    with running(tmp_path / "injector.log", *injector, **in_cluster):
        pod = start_pod(kubernetes)
        set_endpoints(kubernetes, "notReadyAddresses")
        [instance] = wait("health/service/web?", bool)
        [proxy] = wait("health/connect/web?", bool)
        # The injector's version decides which of these addresses it registers.
        assert instance["Service"]["Address"] in (pod["status"]["podIP"], ENDPOINT)
        assert [check["Status"] for check in proxy["Checks"]] == ["critical"]
        [upstream] = proxy["Service"]["Proxy"]["Upstreams"]
        assert upstream["DestinationName"] == "db"
        set_endpoints(kubernetes, "addresses")
        wait("health/connect/web?passing&", bool)

        add_resource(kubernetes, "ServiceDefaults", {"protocol": "http"})
        assert wait("config/service-defaults/web?", bool)["Protocol"] == "http"
        sources = [{"name": "front", "action": "allow"}]
        spec = {"destination": {"name": "web"}, "sources": sources}
        add_resource(kubernetes, "ServiceIntentions", spec)
        check = "connect/intentions/check?source=front&destination=web&"
        assert wait(check, bool) == {"Allowed": True}

        meta = {"pod": "shop/web-1", "pod-uid": pod["metadata"]["uid"]}
        bearer = kubernetes.token("web")
        login = {"AuthMethod": "pods", "BearerToken": bearer, "Meta": meta}
        token = agent.request("POST", "/v1/acl/login", login)[1]["SecretID"]
        if DATAPLANE:
            admin = free_port()
            with dataplane(
                *(tmp_path, proxy["Service"]["ID"], bearer, "127.0.0.1", grpc),
                *(files.ca_file, f"-service-node-name={proxy['Node']['Node']}"),
                *("-login-auth-method=pods", f"-envoy-admin-bind-port={admin}"),
                *(f"-login-meta={name}={value}" for name, value in meta.items()),
            ):
                command = ["troubleshoot", "proxy", "-upstream-envoy-id=db"]
                command += [
                    f"-envoy-admin-endpoint=127.0.0.1:{admin}",
                    f"-token={token}",
                ]
                output = eventually(
                    lambda: agent.run(*command).stdout,
                    lambda text: text.endswith("checks: instances, intention\n"),
                )
                assert "No intention allows connections from web to db" in output

        wait("acl/tokens?authmethod=pods&", bool)
        kubernetes.ask("DELETE", f"{SHOP}/pods/web-1?gracePeriodSeconds=0", {})
        kubernetes.ask("DELETE", f"{SHOP}/endpoints/web", {})
        wait("catalog/services?", lambda services: list(services) == ["consul"])
        wait("acl/tokens?authmethod=pods&", lambda tokens: not tokens)
