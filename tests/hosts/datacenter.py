"""The guides' hosts, with firewalls, and the administrator's machine."""

import re

from . import manual

ADMIN = "10.0.0.100"
SERVERS = {f"s{number}": f"10.0.0.{number}" for number in range(1, 10)}
"""The first three form the cluster. Tests add the others, also as other clusters."""
CLIENTS = {"c1": "10.0.0.11", "c2": "10.0.0.12"}
_GROUPS = {
    "Administrators": [ADMIN],
    "Servers": [*SERVERS.values()],
    "All agents": [*SERVERS.values(), *CLIENTS.values()],
}
# The default key exchange would use more CPU time than the agents.
_SSH = "StrictHostKeyChecking no\nLogLevel ERROR\nKexAlgorithms ecdh-sha2-nistp256\n"
_CREDENTIALS = "if [ -d shops ]; then . shops/keep/env.sh; fi\n"
# The manual's loops stop with `break`, which would hide the failure from a test.
_BREAK = 'break() { echo "The loop stopped at $host."; exit 1; }\n'


class Datacenter:
    """Blank hosts. Only the administrator's machine has the package installed."""

    def __init__(self, boot, package):
        self._boot = boot
        self.hosts = {}
        self.servers = ["s1", "s2", "s3"]
        self._package = package
        self.shell = manual.set_up("Prepare the shell")
        self.admin = boot("admin", ADMIN)
        self.admin.upload(package)
        self.admin.write(".ssh/config", _SSH)
        self.admin.run("apt-get install --yes ./pyconsul_*.deb")
        self.admin.run("ssh-keygen -q -t ecdsa -N '' -f .ssh/id_ecdsa")
        for name in (*self.servers, *CLIENTS):
            self.add(name)

    def add(self, name):
        host = self.hosts[name] = self._boot(name, (SERVERS | CLIENTS)[name])
        others = [f"ip saddr {ADMIN} tcp dport 22"]
        ports = "80, 8080, 8443, 21000" if name in CLIENTS else "8443, 8503"
        others.append(f"tcp dport {{ {ports} }}")
        host.write("/etc/nftables.conf", manual.firewall(host.address, _GROUPS, others))
        host.write(".ssh/authorized_keys", self.admin.run("cat .ssh/id_ecdsa.pub"))
        host.run("systemctl enable --now nftables && systemctl start ssh")
        return host

    def remove(self, *names):
        """Destroy hosts, so that their names can be used again."""
        for name in names:
            self.hosts.pop(name).close()

    def start(self, name, directory="", settings=""):
        """Add a host, and start an agent with a directory from ``secure-init``."""
        host = self.add(name)
        host.upload(self._package)
        host.write("/etc/pyconsul/test.hcl", settings)
        host.run("dpkg -i pyconsul_*.deb && rm pyconsul_*.deb")
        self.run(f"""
            scp -r {directory or f"shops/server-{host.address}"}/* \
                root@{host.address}:/etc/pyconsul/
            ssh root@{host.address} 'chown -R pyconsul: /etc/pyconsul &&
                systemctl enable --now --no-block pyconsul'
        """)
        return host

    def use_package(self, package=None):
        """Replace the .deb in the administrator's working directory."""
        self.run("rm pyconsul_*.deb")
        self.admin.upload(package or self._package)

    def configure(self, name, settings, directories="shops/*/"):
        """Save settings in the agents' directories, without distributing them."""
        self.admin.write("settings.hcl", settings)
        self.run(f"""for dir in {directories}; do
            [ ! -e $dir/pyconsul.hcl ] || cp settings.hcl $dir/{name}.hcl
        done""")

    def wait_for_voters(self, count=3):
        voters = "pyconsul operator raft list-peers | grep -c true"
        self.run(f"""
            eventually '[ $({voters}) = {count} ]'
            eventually 'pyconsul operator upgrade check'
        """)

    def run(self, script):
        """Run commands in the administrator's prepared shell."""
        servers = f"servers='{' '.join(map(SERVERS.get, self.servers))}'\n"
        return self.admin.run(self.shell + servers + _BREAK + _CREDENTIALS + script)

    def on_each(self, script):
        members = (*self.servers, *CLIENTS)
        return {name: self.hosts[name].run(script) for name in members}

    def node_ids(self):
        """Wait until the cluster is complete, and return the IDs in its catalog."""
        output = self.run("""
            eventually 'pyconsul operator upgrade check' > /dev/null
            eventually '[ $(pyconsul members | grep -c alive) = 5 ]'
            eventually '[ $(pyconsul catalog nodes | wc -l) = 6 ]'
            pyconsul catalog nodes
        """)
        found = dict(re.findall(r"(?m)^(\w+) +([0-9a-f]{8}) ", output))
        assert found.keys() == {*self.servers, *CLIENTS}
        return found
