"""The zip's program replaces a secured Consul cluster under load, and is upgraded.

Each test continues from the previous one.
"""

import contextlib
import functools
import http.server
import json
import os
import shutil
import ssl
import subprocess
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from polling import until
from standalone import single_file, zips
from typed_docs import blocks

from . import images
from .datacenter import ADMIN, CLIENTS, SERVERS
from .write_load import WriteLoad

SERVER_NAMES = ("s1", "s2", "s3")
AGENTS = {name: (SERVERS | CLIENTS)[name] for name in (*SERVER_NAMES, "c1")}
CONSUL = os.environ.get("CONSUL_NEW") or shutil.which("consul")
MANAGEMENT_TOKEN = str(uuid.uuid4())
DOWNLOAD, INSTALL = (
    text for _, text in blocks("docs/how-to/operate/mirror.md", "Use plain commands")
)
CONVERT, WAIT, REPAIR = (
    text for _, text in blocks("docs/how-to/operate/mirror.md", "Go back to Consul")
)
UNIT = """
[Service]
User=consul
ReadWritePaths=/opt/consul
ExecStart=/usr/local/bin/consul agent -config-dir=/etc/consul.d
ProtectSystem=strict
MemoryDenyWriteExecute=true
"""
SHELL = f"export CONSUL_HTTP_TOKEN={MANAGEMENT_TOKEN}\n"
IDENTITY = f"""{SHELL}
    get() {{ curl -fsS -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" localhost:8500/v1/$1; }}
    get operator/raft/configuration | jq -c '[.Servers[] | [.ID, .Voter]] | sort'
    get catalog/nodes | jq -c 'map([.Node, .ID])'
    get catalog/service/web | jq -c 'map(.Node)'
    get connect/ca/roots | jq .ActiveRootID
    get kv/held | jq '.[0].Session'
"""

pytestmark = pytest.mark.skipif(not CONSUL, reason="needs CONSUL_NEW, or Consul 1.7.3")
needs_hand_back = pytest.mark.skipif(
    not os.environ.get("CONSUL_NEW"), reason="needs CONSUL_NEW"
)


def configuration(name, gossip_key):
    """Return settings that Consul 1.7 also understands."""
    role = "server" if name in SERVERS else "client"
    tokens = {"agent": MANAGEMENT_TOKEN}
    settings = {
        "data_dir": "/opt/consul",
        "bind_addr": AGENTS[name],
        "retry_join": [AGENTS[server] for server in SERVER_NAMES],
        "retry_interval": "1s",
        "disable_update_check": True,
        "addresses": {"https": AGENTS[name]},
        "ports": {"https": 8501},
        "connect": {"enabled": True},
        "encrypt": gossip_key,
        "ca_file": "/etc/consul.d/consul-agent-ca.pem",
        "cert_file": f"/etc/consul.d/dc1-{role}-consul-0.pem",
        "key_file": f"/etc/consul.d/dc1-{role}-consul-0-key.pem",
        "verify_incoming_rpc": True,
        "verify_outgoing": True,
        "verify_server_hostname": True,
        "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
    }
    if name in SERVERS:
        tokens["master"] = MANAGEMENT_TOKEN
        settings |= {"server": True, "bootstrap_expect": len(SERVER_NAMES)}
        # The servers must have both a snapshot and later log entries.
        settings |= {"raft_snapshot_threshold": 500, "raft_snapshot_interval": "5s"}
    return json.dumps(settings)


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    """The working directory of this process, which joins the hosts' network."""
    address = [f"{ADMIN}/24", "dev", "lan"]
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["ip", "address", "add", *address], check=True)
    directory = tmp_path_factory.mktemp("admin")
    yield directory
    subprocess.run(["ip", "address", "delete", *address], check=True)
    shutil.rmtree(directory)


@pytest.fixture(scope="module")
def download(admin):
    """Publishes a revision on a mirror, and returns the program downloaded from it."""
    contents = single_file.Contents(images.ROOT / "dist/basic/pyconsul")
    files = functools.partial(
        http.server.SimpleHTTPRequestHandler, directory=admin / "mirror"
    )

    def download(revision):
        zips.pack(contents, zips.CONSUL, admin / "mirror", revision, compress=False)
        zips.write_checksums(admin / "mirror", revision)
        variables = {"PATH": os.environ["PATH"], "mirror": f"http://{ADMIN}:8000"}
        variables["version"] = zips.CONSUL.version(revision)
        subprocess.run(["bash", "-ec", DOWNLOAD], cwd=admin, env=variables, check=True)
        return admin / "consul"

    with http.server.HTTPServer((ADMIN, 8000), files) as server:
        threading.Thread(target=server.serve_forever).start()
        yield download
        server.shutdown()


@pytest.fixture(scope="module")
def hosts(boot, admin):
    def consul(words):
        return subprocess.check_output([CONSUL, *words.split()], cwd=admin, text=True)

    assert "pyconsul" not in consul("version")
    addresses = " ".join(f"-additional-ipaddress={one}" for one in AGENTS.values())
    consul("tls ca create")
    for role in ("server", "client"):
        consul(f"tls cert create -{role} {addresses}")
    gossip_key = consul("keygen").strip()
    hosts = {name: boot(name, address) for name, address in AGENTS.items()}
    for name, host in hosts.items():
        for path in (admin / "consul-agent-ca.pem", *admin.glob("dc1-*.pem")):
            host.write(f"/etc/consul.d/{path.name}", path.read_bytes())
        host.write("/etc/consul.d/agent.json", configuration(name, gossip_key))
        host.write("/etc/systemd/system/consul.service", UNIT)
        host.write("consul", Path(CONSUL).read_bytes())
        host.run("useradd --system consul; install -d -o consul /opt/consul")
        host.run(INSTALL)
    wait_until_healthy(hosts)
    return hosts


@pytest.fixture(scope="module")
def load(hosts, admin):
    """Writes with a token that Consul has created."""
    token = hosts["c1"].run(f"""{SHELL}
        rules='key_prefix "load/" {{ policy = "write" }}'
        eventually 'consul acl policy create -name=load -rules="$rules"' > /dev/null
        consul acl token create -policy-name=load | awk '/^SecretID/ {{ print $2 }}'
    """)
    options = {
        "headers": {"X-Consul-Token": token.strip()},
        "verify": ssl.create_default_context(cafile=admin / "consul-agent-ca.pem"),
        "timeout": 30,
    }
    options["verify"].verify_flags &= ~ssl.VERIFY_X509_STRICT
    urls = {name: f"https://{address}:8501" for name, address in AGENTS.items()}
    with contextlib.closing(WriteLoad(urls, **options)) as load:
        yield load


@pytest.fixture(scope="module")
def identity(hosts):
    """The votes, nodes, service, CA and lock that the cluster must keep."""
    hosts["c1"].run(f"{SHELL}consul services register -name=web -port=8080")
    # An agent's sessions end when it leaves, or when autopilot removes it as failed.
    hosts["s1"].run(f"""{SHELL}
        put() {{
            curl -fsS -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X PUT -d "$2" \
                localhost:8500/v1/$1
        }}
        put catalog/register '{{"Node": "holder", "Address": "127.0.0.9"}}'
        session=$(put session/create '{{"Node": "holder", "Checks": []}}' | jq -r .ID)
        consul kv put -acquire -session=$session held
        eventually 'consul catalog services | grep web'
    """)
    return hosts["c1"].run(IDENTITY)


def wait_until_healthy(hosts):
    hosts["c1"].run(f"""{SHELL}
        health() {{
            curl -fsS -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" \
                localhost:8500/v1/operator/autopilot/health
        }}
        eventually 'health | jq -e ".Healthy and .FailureTolerance == 1"'
        eventually '[ $(consul members | grep -c alive) = {len(AGENTS)} ]'
        eventually '[ $(consul catalog nodes | grep -vc holder) = {len(AGENTS) + 1} ]'
    """)


def check_cluster(hosts, load, identity, revision=None):
    """Without a revision, the hosts must run Consul."""
    load.wait_for_writes(100)
    wait_until_healthy(hosts)
    for host in hosts.values():
        output = host.run("""
            [ $(pidof consul) = $(systemctl show -P MainPID consul) ]
            /proc/$(pidof consul)/exe version
            curl -s localhost:8500/v1/kv/held
        """)
        if revision:
            assert output.startswith(f"Consul v{zips.CONSUL.version(revision)}\n")
        else:
            assert "+py" not in output
        assert "Permission denied" in output
        host.run("journalctl -u consul | fails grep Traceback")
    until(
        lambda: hosts["c1"].run(IDENTITY) == identity,
        lambda: hosts["c1"].run(IDENTITY),
        pause=1,
    )
    print(f"{load.check()} acknowledged writes are kept, and {load.failures} failed")


def install_on_all(hosts, program):
    for host in hosts.values():
        host.write("consul", Path(program).read_bytes())
    with ThreadPoolExecutor(len(hosts)) as pool:
        list(pool.map(lambda host: host.run(INSTALL), hosts.values()))


def test_the_program_replaces_consul_one_host_at_a_time(
    hosts, load, identity, download
):
    program = download(revision=1)
    for name in SERVER_NAMES:
        hosts[name].run("eventually 'ls /opt/consul/raft/snapshots/*/meta.json'")
    for host in hosts.values():
        host.upload(program)
        host.run(INSTALL)
        load.wait_for_writes(50)
        wait_until_healthy(hosts)
    check_cluster(hosts, load, identity, revision=1)


def test_an_upgrade_can_restart_all_hosts_together(hosts, load, identity, download):
    install_on_all(hosts, download(revision=2))
    check_cluster(hosts, load, identity, revision=2)


@needs_hand_back
def test_go_back_one_host_at_a_time(hosts, load, identity):
    offer = "consul migrate status -rollback | tee /dev/stderr | grep Hand.the.data"
    hosts["s1"].run(f"{SHELL}eventually '{offer}'")
    for name, host in hosts.items():
        host.write("consul", Path(CONSUL).read_bytes())
        if name in SERVERS:
            host.run(CONVERT)
            host.run(SHELL + INSTALL + WAIT)
        else:
            host.run(INSTALL)
        load.wait_for_writes(50)
    check_cluster(hosts, load, identity)


@needs_hand_back
def test_go_back_after_the_installer_ran_too_early(hosts, load, identity, download):
    install_on_all(hosts, program := download(revision=3))
    check_cluster(hosts, load, identity, revision=3)
    install_on_all(hosts, CONSUL)
    for host in map(hosts.get, SERVER_NAMES):
        host.run("""
            rm /usr/local/bin/pyconsul
            eventually 'journalctl -u consul | grep "invalid database"'
            grep -F './consul migrate hand-back' /opt/consul/raft/raft.db
        """)
        host.upload(program)
        host.run(f"chmod +x consul\n{REPAIR}")
    for name in SERVER_NAMES:
        hosts[name].run("systemctl start consul")
    check_cluster(hosts, load, identity)
