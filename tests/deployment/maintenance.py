"""Operations from the guides to rotation, server replacement, restores and upgrades."""

import copy
import json
import re
import shutil
import signal

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from deployment import datacenters, outages
from deployment.changes import protect_lost_keys
from deployment.manual import printed
from deployment.registry import Violation, operation, require
from deployment.world import CLIENTS, WEB

AGENT_TOKENS = ("agents", "dns", "replication", "agent-watch", *CLIENTS)


def _replace_secret(d, old, new):
    """Replace a secret in all files, and return the agents whose files had it."""
    patterns = ("*/token", "*/config/*.*", "shops/*/*.*")
    files = [path for pattern in patterns for path in d.root.glob(pattern)]
    changed = [path for path in files if path.is_file() and old in path.read_text()]
    for path in changed:
        d.write(path, path.read_text().replace(old, new))
    return [
        n for n in d.nodes.values() if any(path.parent == n.config for path in changed)
    ]


def _require_all_agents(d):
    require(not d.is_impaired(*d.nodes) and not {"link", "certificate"} & {*d.faults})


def _restart_agents(d):
    for node in sorted(d.nodes.values(), key=lambda node: not node.server):
        node.process.programs = d.programs
        outages.restart(d, node.name)
        datacenters.wait_until_ready(d, node)


@operation("management", *AGENT_TOKENS, *outages.TOOLS, weight=6)
def rotate_token(d, target):
    _require_all_agents(d)
    name = outages.resolve(d, target)
    old = d.tokens[name]
    accessor = d.accessor(name)
    clone = d.admin(
        printed(
            "pyconsul acl token clone -accessor-id=ACCESSOR", {"ACCESSOR": accessor}
        )
    )
    d.tokens[name] = new = re.search(r"^SecretID: +(\S+)", clone, re.M)[1]
    for node in d.nodes.values():
        node.token = d.tokens["management"]
    for node in _replace_secret(d, old, new):
        d.admin(printed("pyconsul reload"), node)
    d.admin(
        printed('pyconsul acl token delete -accessor-id="$old"', {"$old": accessor})
    )
    d.snapshot = None  # It would restore the old token.


@operation(when_settled=True)
def rotate_gossip_key(d):
    new = d.admin(printed("pyconsul keygen")).strip()
    keys = {"OLD": datacenters.secrets(d)["encrypt"], "NEW": new}
    d.admin(printed("pyconsul keyring -install=NEW", keys))
    d.admin(printed("pyconsul keyring -use=NEW", keys))
    d.admin(printed("pyconsul keyring -remove=OLD", keys))
    _replace_secret(d, keys["OLD"], new)


@operation()
def renew_certificates(d):
    datacenters.secure_init(d, printed("pyconsul secure-init -dir=shops -renew"))
    for node in (*d.cluster.servers, d.nodes["london"]):
        datacenters.copy_certificate(d, node)


@operation(when_settled=True, weight=0.5)
def rotate_tls_ca(d):
    def distribute(certificates):
        for path in d.root.glob("*/*/tls/ca.pem"):
            d.write(path, certificates)

    d.admin(printed("pyconsul tls ca create -days=3650"))
    new = (d.root / "consul-agent-ca.pem").read_text()
    (d.root / "consul-agent-ca.pem").unlink()
    (d.root / "consul-agent-ca-key.pem").replace(d.root / "shops/keep/tls/ca-key.pem")
    distribute(new + (d.root / "shops/keep/tls/ca.pem").read_text())
    renew_certificates(d)
    distribute(new)
    _restart_agents(d)


@operation()
def rotate_mesh_ca(d):
    _require_all_agents(d)
    key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.TraditionalOpenSSL,
        serialization.NoEncryption(),
    )
    d.write(
        "ca.json",
        json.dumps({"Provider": "consul", "Config": {"PrivateKey": key.decode()}}),
    )
    d.admin([*printed("pyconsul connect ca set-config"), "-config-file=ca.json"])
    d.snapshot = None  # It would restore the old root.


@operation(when_settled=True, weight=0.5)
def add_server(d):
    _install_server(d, printed("pyconsul secure-init -dir=shops"))


def _install_server(d, command):
    require(len(d.cluster.servers) < 5)
    name = f"server-{3 + next(d.numbers)}"
    datacenters.secure_init(d, [*command, d.ip(name)])
    datacenters.start_server(d, name)
    datacenters.wait_until_ready(d, d.nodes[name])
    for client in CLIENTS:  # The new file has the server's address in retry_join.
        shutil.copy(d.root / "shops/client/pyconsul.hcl", d.nodes[client].config)


@operation("leader", "follower", when_settled=True)
def replace_server(d, target):
    old = d.nodes[outages.resolve(d, target)]
    _install_server(d, _removal(old))
    _retire(d, old)


@operation("leader", "follower", when_settled=True, weight=0.5)
def remove_server(d, target):
    require(len(d.cluster.servers) > 3)
    old = d.nodes[outages.resolve(d, target)]
    datacenters.secure_init(d, _removal(old))
    _retire(d, old)


def _removal(node):
    return printed(
        "pyconsul secure-init -dir=shops -remove=10.0.0.1", {"10.0.0.1": node.ip}
    )


def _retire(d, old):
    shutil.rmtree(datacenters.generated(d, old.name))
    outages.wait_until_safe(d)
    old.running = False  # The supervisor must not start it again.
    d.admin(printed("pyconsul leave"), old)
    old.process.stop()
    old.process.close()
    del d.nodes[old.name], d.processes[old.name]


@operation("leader", "follower", when_settled=True)
def replace_disk(d, target):
    node = d.nodes[outages.resolve(d, target)]
    outages.kill(d, node.name)
    shutil.rmtree(node.process.directory / "data")


@operation(when_settled=True, weight=2)
def save_snapshot(d):
    d.admin(printed("pyconsul snapshot save backup.snap"))
    d.snapshot = copy.deepcopy(d.model)


@operation(when_settled=True, weight=2)
def restore_snapshot(d):
    require(d.snapshot)
    require(
        not any(any(d.root.glob(f"*/{version}")) for version in d.snapshot.versions)
    )
    before, d.model = d.model, copy.deepcopy(d.snapshot)
    d.period.disturbed.add("restore")
    if before.version != d.model.version:
        d.period.reconfigured.update(WEB)
    if d.model.is_halted:  # The hosts keep what they have.
        d.model.versions |= before.versions
    d.admin(printed("pyconsul snapshot restore backup.snap"))
    protect_lost_keys(d, before.replicated)


@operation(when_settled=True, weight=0)
def rebuild_primary(d):
    """Lose all servers' disks, and let the secondary read the empty cluster."""
    london, servers = d.nodes["london"], d.cluster.servers
    save_snapshot(d)
    tokens = london.request("GET", "/v1/acl/tokens")
    d.period.disturbed |= {"quorum", *(node.name for node in servers)}
    recovery = {
        "bootstrap_expect": len(servers),
        "acl": {"tokens": {"initial_management": d.tokens["management"]}},
    }
    for node in servers:
        node.process.stop(signal.SIGKILL)
        shutil.rmtree(node.process.directory / "data")
        d.write(node.config / "recovery.json", json.dumps(recovery))
    for node in servers:
        node.process.start()
    rights = [{"Name": "global-management"}]
    d.api("PUT", "acl/token", {"SecretID": d.tokens["replication"], "Policies": rights})

    def is_paused():
        if london.request("GET", "/v1/acl/tokens") != tokens:
            raise Violation({"operation": "the secondary has lost its tokens"})
        status = london.request("GET", "/v1/acl/replication")
        return "is a new cluster" in status["LastErrorMessage"]

    d.wait("the secondary to pause replication", is_paused)
    d.wait(
        "the diagnostics to report the pause",
        lambda: "new cluster" in str(london.request("GET", "/v1/operator/diagnostics")),
    )
    restore_snapshot(d)
    for node in servers:
        (node.config / "recovery.json").unlink()


@operation(when_settled=True, weight=0)
def upgrade_agents(d):
    """Upgrade in place. A sequence with this step begins on an earlier release."""
    d.programs = d.settings.programs
    _restart_agents(d)


@operation("client-1", "client-2", "london", when_settled=True, weight=0)
def upgrade_tools(d, machine):
    for name, process in d.processes.items():
        if process.agent == machine and name != machine:
            process.programs = d.settings.programs
            outages.restart(d, name)
