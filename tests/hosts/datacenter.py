"""The guides' hosts, with firewalls, and the administrator's machine."""

import re

from . import manual

ADMIN = "10.0.0.100"
SERVERS = {"s1": "10.0.0.1", "s2": "10.0.0.2", "s3": "10.0.0.3", "s5": "10.0.0.5"}
CLIENTS = {"c1": "10.0.0.11", "c2": "10.0.0.12"}
_GROUPS = {
    "Administrators": [ADMIN],
    "Servers": [*SERVERS.values()],
    "All agents": [*SERVERS.values(), *CLIENTS.values()],
}
# The default key exchange would use more CPU time than the agents.
_SSH = "StrictHostKeyChecking no\nLogLevel ERROR\nKexAlgorithms ecdh-sha2-nistp256\n"


class Datacenter:
    """Blank hosts. Only the administrator's machine has the package installed."""

    def __init__(self, boot, package):
        self._boot = boot
        self.hosts = {}
        self.shell = manual.set_up("Prepare the shell")
        self.admin = boot("admin", ADMIN)
        self.admin.upload(package)
        self.admin.write(".ssh/config", _SSH)
        self.admin.run("apt-get install --yes ./pyconsul_*.deb")
        self.admin.run("ssh-keygen -q -t ecdsa -N '' -f .ssh/id_ecdsa")
        for name in ("s1", "s2", "s3", *CLIENTS):
            self.add(name)

    def add(self, name):
        host = self.hosts[name] = self._boot(name, (SERVERS | CLIENTS)[name])
        others = [f"ip saddr {ADMIN} tcp dport 22"]
        others += ["tcp dport { 80, 8080 }"] if name in CLIENTS else []
        host.write("/etc/nftables.conf", manual.firewall(host.address, _GROUPS, others))
        host.write(".ssh/authorized_keys", self.admin.run("cat .ssh/id_ecdsa.pub"))
        host.run("systemctl enable --now nftables && systemctl start ssh")

    def run(self, script):
        """Run commands in the administrator's prepared shell."""
        credentials = "if [ -d shops ]; then . shops/keep/env.sh; fi\n"
        return self.admin.run(self.shell + credentials + script)

    def on_each(self, script):
        return {name: host.run(script) for name, host in self.hosts.items()}

    def node_ids(self):
        """Wait until the cluster is complete, and return the IDs in its catalog."""
        output = self.run("""
            eventually 'pyconsul operator upgrade check' > /dev/null
            eventually '[ $(pyconsul members | grep -c alive) = 5 ]'
            eventually '[ $(pyconsul catalog nodes | wc -l) = 6 ]'
            pyconsul catalog nodes
        """)
        found = dict(re.findall(r"(?m)^(\w+) +([0-9a-f]{8}) ", output))
        assert found.keys() == self.hosts.keys()
        return found
