"""The agents: a ``secure-init`` cluster with the datacenters "shops" and "london"."""

import json
import shlex
import shutil
import subprocess

from manual_policies import policies, policy

from deployment.manual import printed, rule
from deployment.processes import Node
from deployment.releases import Programs
from deployment.workloads import app
from deployment.world import CLIENTS

# Gossip keeps its default timings, so that a busy machine causes no false failure.
SHORT_TIMINGS = """
performance { raft_multiplier = 3, leave_drain_time = "1s" }
autopilot { server_stabilization_time = "2s", last_contact_threshold = "2s" }
acl { token_ttl = "3s" }
retry_interval = "1s"
retry_interval_wan = "1s"
"""


def start(d):
    servers = {f"10.0.0.{n}": d.ip(f"server-{n}") for n in (1, 2, 3)}
    d.admin(
        printed(
            "pyconsul secure-init -datacenter=shops 10.0.0.1 10.0.0.2 10.0.0.3", servers
        )
    )
    exports = shlex.split((d.root / "shops/keep/env.sh").read_text(), comments=True)
    d.admin_environ = dict(word.split("=", 1) for word in exports if "=" in word)
    d.tokens |= {name: secrets(d)[name] for name in ("management", "agents", "dns")}
    with open(d.root / "shops/client/pyconsul.hcl", "a") as file:
        file.write("disable_remote_exec = false\n")
    for n in (1, 2, 3):
        start_server(d, f"server-{n}")
    for name in CLIENTS:
        _start_client(d, name)
    _start_london(d)
    for node in d.nodes.values():
        wait_until_ready(d, node)
    rules = rule("event", "deploy", "read") + rule("key_prefix", "app/", "read")
    configure_agent_watches(d, token=d.create_token("agent-watch", rules))


def secure_init(d, words):
    """Update the files with this version, as older ones know only one datacenter."""
    subprocess.run(
        Programs().command(words), cwd=d.root, check=True, stdout=subprocess.DEVNULL
    )


def generated(d, server):
    [directory] = d.root.glob(f"shops/*server-{d.ip(server)}")
    return directory


def secrets(d):
    return json.loads((d.root / "shops/keep/cluster.json").read_text())


def wait_until_ready(d, node):
    d.wait(node.name, lambda: node.request("GET", f"/v1/health/node/{node.name}"))


def start_server(d, name):
    if "london" in d.nodes:
        _join_through_link(d, name, ["london"])
    shutil.copytree(generated(d, name), d.root / name / "config")
    _start_agent(d, name, server_of="shops")


def configure_agent_watches(d, **options):
    watches = [
        {"type": "event", "name": "deploy", "args": app("handler", "events")},
        {"type": "keyprefix", "prefix": "app/", "args": app("handler", "keys")},
    ]
    config = {"watches": [watch | options for watch in watches]}
    if "token" not in options:
        config["acl"] = {"tokens": {"default": d.tokens["agent-watch"]}}
    d.write("client-1/config/watches.json", json.dumps(config))
    d.processes["client-1"].reload()


def issue_certificate(d, name, datacenter):
    """Give a server a certificate that ``secure-init`` does not manage."""
    ca = ["-ca=shops/keep/tls/ca.pem", "-key=shops/keep/tls/ca-key.pem"]
    names = [f"-dc={datacenter}", f"-additional-ipaddress={d.ip(name)}"]
    d.admin([*printed("pyconsul tls cert create -server"), *ca, *names])
    for suffix, target in (("", "cert.pem"), ("-key", "key.pem")):
        issued = d.root / f"{datacenter}-server-consul-0{suffix}.pem"
        issued.replace(d.root / name / "config/tls" / target)


def copy_certificate(d, node):
    for name in ("tls/cert.pem", "tls/key.pem"):
        d.write(node.config / name, (generated(d, node.name) / name).read_text())


def _start_client(d, name):
    shutil.copytree(d.root / "shops/client", d.root / name / "config")
    # The node identity replaces the other rules of the agents' shared policy.
    rules = policies("docs/how-to/use/exec.md")[0].splitlines()[-1]
    identity = {"NodeName": name, "Datacenter": "shops"}
    token = d.create_token(name, rules, NodeIdentities=[identity])
    d.write(f"{name}/config/tokens.hcl", f'acl {{ tokens {{ agent = "{token}" }} }}')
    _start_agent(d, name)


def _start_london(d):
    rules = policy("docs/how-to/secure/second-datacenter.md")
    d.write("shops/keep/replication.token", d.create_token("replication", rules))
    secure_init(
        d,
        printed(
            "pyconsul secure-init -dir=shops -datacenter=london 10.1.0.1",
            {"10.1.0.1": d.ip("london")},
        ),
    )
    _join_through_link(d, "london", [node.name for node in d.cluster.servers])
    shutil.copytree(generated(d, "london"), d.root / "london/config")
    _start_agent(d, "london", server_of="london")
    for node in d.cluster.servers:
        _join_through_link(d, node.name, ["london"])
        shutil.copy(generated(d, node.name) / "pyconsul.hcl", node.config)
        wait_until_ready(d, node)
        node.process.reload()


def _join_through_link(d, server, peers):
    """The link between the datacenters has its own addresses, as with NAT."""
    file = generated(d, server) / "pyconsul.hcl"
    text = file.read_text()
    for peer in peers:
        text = text.replace(f'"{d.ip(peer)}"', json.dumps(d.ip(f"wan-{peer}")))
    d.write(file, text)


def _start_agent(d, name, server_of=""):
    ip = d.ip(name)
    words = ["pyconsul", "agent", "-config-dir=config", "-data-dir=data"]
    words += [f"-node={name}", f"-bind={ip}", f"-client={ip}"]
    if server_of:
        d.wan.add(ip, d.ip(f"wan-{name}"), server_of)
        words.append(f"-advertise-wan={d.ip(f'wan-{name}')}")
    d.write(
        f"{name}/config/team.hcl",
        f'primary_datacenter = "shops"\n{d.timing(SHORT_TIMINGS)}',
    )
    process = d.add_process(name, words)
    d.nodes[name] = Node(
        process, ip, server=bool(server_of), token=d.tokens["management"]
    )
    process.start()
