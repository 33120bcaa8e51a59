"""Install HashiCorp's chart with pyconsul's image, and with Vault as the mesh CA."""

from . import consul_images as images
from .consul_release import application, values

NEEDS_VAULT = True
VAULT = (
    "kubectl exec -i -n apps vault -- "
    "env VAULT_ADDR=http://127.0.0.1:8080 VAULT_TOKEN=root vault"
)
POLICY = """
path "connect-root/*" { capabilities = ["create", "read", "update", "list"] }
path "sys/mounts/connect-root" { capabilities = ["create", "update"] }
path "sys/mounts/connect-root/tune" { capabilities = ["update"] }
"""


def start_vault(release):
    command = ["vault", "server", "-dev", "-dev-no-store-token"]
    command += ["-dev-root-token-id=root", "-dev-listen-address=0.0.0.0:8080"]
    release.apply(
        {"kind": "Namespace", "metadata": {"name": "apps"}},
        *application("vault", images.VAULT, command),
    )
    release.run(f"""
        kubectl create clusterrolebinding vault --serviceaccount=apps:vault \
          --clusterrole=system:auth-delegator
        kubectl wait -n apps pod/vault --for=condition=Ready --timeout=2m
        for _ in $(seq 60); do {VAULT} auth enable kubernetes && break; sleep 1; done
        {VAULT} write auth/kubernetes/config kubernetes_host=https://10.96.0.1
        {VAULT} write auth/kubernetes/role/server token_policies=ca \
          bound_service_account_names=consul-server \
          bound_service_account_namespaces=consul
    """)
    release.run(f"{VAULT} policy write ca -", stdin=POLICY)


def test_the_servers_log_in_to_vault_and_issue_certificates(consul_release):
    release = consul_release
    start_vault(release)
    # With Vault, the chart takes all other secrets from Vault's own injector.
    settings = values(release.pyconsul, 3)
    for name in ("tls", "gossipEncryption", "acls"):
        del settings["global"][name]
    ca = {"rootPKIPath": "connect-root", "intermediatePKIPath": "connect-dc1"}
    vault = {"enabled": True, "consulServerRole": "server", "consulClientRole": "none"}
    vault["connectCA"] = {"address": "http://vault.apps", **ca}
    settings["global"]["secretsBackend"] = {"vault": vault}
    release.install(settings)
    (root,) = release.request("connect/ca/roots")["Roots"]
    in_vault = release.run(f"{VAULT} read -field=certificate connect-root/cert/ca")
    assert root["RootCert"].strip() == in_vault.strip()


def test_new_leaders_log_in_again(consul_release):
    release = consul_release
    with release.procedure("Restart the servers", "pyconsul", outage_s=20) as figures:
        release.kubectl("rollout restart statefulset/consul-server")
        release.wait_for_pods()
    assert max(figures.failed_share.values()) <= 0.02
    address = release.client_address()
    assert release.request("agent/connect/ca/leaf/new", address=address)["CertPEM"]
