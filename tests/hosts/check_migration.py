"""A Consul cluster with traffic is migrated, handed back, and migrated from a mirror.

Each test continues from the previous one.
"""

import os
import re
from pathlib import Path

import pytest
from standalone import single_file, zips

from . import images
from .datacenter import CLIENTS
from .manual import adapted, code, set_up
from .serving_cluster import ServingCluster

CONSUL = os.environ.get("CONSUL_NEW")
PAGE = "operate/migrate-from-consul.md"
RUN_CONSUL = "consul agent -config-dir=/etc/consul.d"
UNIT = """
[Service]
User=pyconsul
ExecStart={command}
ExecReload=kill -HUP $MAINPID
[Install]
WantedBy=multi-user.target
"""
# The alias and the link let the set-up guide's commands configure Consul.
PREPARE = """
    install consul /usr/local/bin/consul
    install -d -o pyconsul /opt/consul
    ln -s pyconsul /etc/consul.d
    ln -s consul.service /etc/systemd/system/pyconsul.service
"""
# Envoy's own backoff can outlast the agent's start.
WAIT_FOR_ENVOY = """
    eventually 'curl -s localhost:19000/stats | grep "control_plane.connected_state: 1"'
"""

pytestmark = pytest.mark.skipif(not CONSUL, reason="needs CONSUL_NEW")


def start(host, command):
    host.write("/etc/systemd/system/consul.service", UNIT.format(command=command))
    host.run("systemctl daemon-reload; systemctl start consul")


def for_consul(settings, token):
    """Turn a file from ``secure-init`` into one that Consul accepts."""
    settings = re.sub(r"(?s)first_tokens = \[.*?\n  \]", "", settings)
    names = "agent|config_file_service_registration|dns"
    settings = re.sub(f'\\b({names}) = ".*"', f'\\1 = "{token}"', settings)
    settings = settings.replace('"tls/', '"/etc/consul.d/tls/')
    return settings.replace("/var/lib/pyconsul", "/opt/consul")


class ConsulCluster(ServingCluster):
    def __init__(self, boot, package):
        super().__init__(boot, package)
        # Consul reads a sidecar's data only with its service's token, or the default.
        additions = {"port = 8080": f'port = 8080\ntoken = "{self.token}"'}
        path = "/etc/pyconsul/web.hcl"
        for host in self.clients:
            host.write(path, adapted(host.run(f"cat {path}"), additions))
            host.run("systemctl reload consul")

    def start_agents(self):
        self.run(set_up("Start the agents").partition("\n")[0])
        self.token = self.run("cat shops/keep/management.token").strip()
        for path in self.run("ls shops/*/*.hcl").split():
            self.admin.write(path, for_consul(self.run(f"cat {path}"), self.token))
        self.configure("consul", 'disable_update_check = true\nretry_interval = "1s"')
        for host in self.hosts.values():
            self.run(f"install_package {host.address}; copy_config {host.address}")
            host.write("consul", Path(CONSUL).read_bytes())
            host.run(PREPARE)
            start(host, RUN_CONSUL)
        self.wait_until_healthy()
        self.run("pyconsul wait -nodes=5 -timeout=3m")

    def on(self, name, script):
        """Run commands on a host, with the management token."""
        return self.hosts[name].run(f"export CONSUL_HTTP_TOKEN={self.token}\n{script}")

    def wait_until_healthy(self):
        for name in self.servers:
            self.on(name, "pyconsul wait -timeout=3m")
        self.on("s1", """
            health() {
                curl -fsS -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" \
                    localhost:8500/v1/operator/autopilot/health
            }
            eventually 'health | jq -e ".Healthy and .FailureTolerance == 1"'
        """)  # fmt: skip

    def leader(self):
        peers = self.on("s1", "pyconsul operator raft list-peers").splitlines()
        return next(peer.split()[0] for peer in peers if " leader " in peer)

    def migrated(self):
        """Return the hosts on which pyconsul's agent runs."""
        version = "/proc/$(systemctl show -P MainPID consul)/exe"
        found = self.on_each(f"cmp -s {version} consul || echo pyconsul")
        return {name for name, output in found.items() if output}


@pytest.fixture(scope="module")
def dc(boot, full_package):
    return ConsulCluster(boot, full_package)


def test_replace_the_client_agents(dc):
    with dc.procedure(PAGE, "Replace the client agents") as (check, replace, wait):
        leave, agent = replace.splitlines()
        for name in CLIENTS:
            dc.on(name, f"{check}{leave}; systemctl stop consul")
            start(dc.hosts[name], agent)
            dc.on(name, adapted(wait, {"web-1": name}))
            dc.on(name, WAIT_FOR_ENVOY)
    assert dc.migrated() == {*CLIENTS}


def test_replace_the_program_on_the_servers(dc):
    title = "Replace the program"
    with dc.procedure("operate/migrate-from-consul.md", title) as (check, agent, wait):
        for name in dc.servers:
            try:
                dc.on(name, check)
            except AssertionError as error:
                # Consul can reset a snapshot's connection between two of its servers.
                if "reset by peer" not in str(error) or dc.leader() in dc.migrated():
                    raise
                dc.on(name, check)
            dc.on(name, "systemctl stop consul")
            start(dc.hosts[name], agent)
            dc.on(name, wait)
    assert dc.migrated() == {*dc.servers, *CLIENTS}


def test_hand_the_data_back(dc):
    title = "Hand the data back to Consul"
    with dc.procedure("operate/return-to-consul.md", title) as (convert,):
        for name in dc.servers:
            dc.on(name, f"systemctl stop consul\n{convert}")
            start(dc.hosts[name], RUN_CONSUL)
            dc.wait_until_healthy()
    assert dc.migrated() == {*CLIENTS}


def test_install_the_program_from_a_mirror(dc):
    """``check_replace_consul.py`` runs the download, and checks the cluster's data."""
    for name in CLIENTS:
        dc.traffic.settle()
        dc.hosts[name].run("systemctl stop consul")
        start(dc.hosts[name], RUN_CONSUL)
        dc.on(
            name, adapted(code(PAGE, "Replace the client agents")[2], {"web-1": name})
        )
    assert not dc.migrated()
    contents = single_file.Contents(images.ROOT / images.tree("full"))
    program = contents.program(zips.CONSUL.command, zips.CONSUL.title)
    title = "Use plain commands"
    with dc.procedure("operate/mirror.md", title) as (_, install, wait):
        for name in (*CLIENTS, *dc.servers):
            dc.hosts[name].write("new/consul", program)
            dc.on(name, f"cd new\n{install}")
            if name in CLIENTS:
                dc.on(name, adapted(wait, {"web-1": name}))
            else:
                dc.wait_until_healthy()
    assert dc.migrated() == {*dc.servers, *CLIENTS}
