"""The cluster of the set-up guide, with traffic, on which the procedures run."""

import contextlib
import re
import time

from typed_docs import blocks

from . import manual
from .datacenter import CLIENTS, Datacenter
from .traffic import Traffic

_SLOW_START = (
    """sed -i 's|"haproxy", "-f", "/etc/web.cfg"|"sh", "-c", """
    """"sleep 10; exec haproxy -f /etc/web.cfg"|' /etc/envconsul/web.hcl
    grep sleep /etc/envconsul/web.hcl"""
)


class ServingCluster(Datacenter):
    """Three servers, and two clients with ``web``, HAProxy and Envoy."""

    def __init__(self, boot, package):
        super().__init__(boot, package)
        self.is_reusable = True
        self.clients = [self.hosts[name] for name in CLIENTS]
        self.traffic = Traffic(self, self.clients)
        for host in self.clients:
            host.write("/etc/pyconsul/mesh.hcl", "ports { grpc = 8502 }")
        self.start_agents()
        page = "docs/how-to/tools/template.md"
        self.admin.write("haproxy.cfg.j2", blocks(page, "Example template")[0][1])
        self.admin.write("haproxy.hcl", blocks(page, "Keep HAProxy up to date")[0][1])
        self.run(manual.set_up("Run an application under envconsul"))
        self.clients[0].run(_SLOW_START)
        balancer = manual.set_up("Put HAProxy in front of it")
        assert self.run(balancer).endswith("hello\n")
        second = manual.adapted(balancer, {CLIENTS["c1"]: CLIENTS["c2"]})
        self.run("new_token() { :; }\n" + second)
        self.create_callers_tokens()
        self.traffic.start()

    def start_agents(self):
        assert self.run(manual.set_up("Start the agents")).count(" alive ") == 5

    def create_callers_tokens(self):
        self.run("""
            new_token writer 'key_prefix "traffic/" { policy = "write" }'
            new_token sidecar 'service "web" { policy = "write" }
                service "web-sidecar-proxy" { policy = "write" }'
            for host in $clients; do
                write_file $host root /etc/writer.token < writer.token
                write_file $host root /etc/sidecar.token < sidecar.token
            done
        """)

    @contextlib.contextmanager
    def procedure(self, page, title, *, harm=(), variant="", serving=2):
        """Yield a section's code blocks, and judge the traffic while they run.

        ``harm`` lists what the procedure cannot avoid: "failed requests", "lost writes"
        or "late change". Its first paragraph must then warn, and give the gap.
        ``serving`` is the number of instances that pass when the procedure begins.
        """
        if harm:
            paragraph = manual.section(page, title).partition("\n\n")[0]
            assert re.search(r"(?s)\*\*.+\*\*.*\d+ seconds", paragraph), paragraph
        self.traffic.settle(serving)
        started = time.time()
        yield manual.code(page, title)
        if harm:
            self.traffic.settle()
        name = ", ".join(filter(None, (page, title, variant)))
        result = self.traffic.judge(name, started, patience_s=180 if harm else 30)
        print(result)
        assert result.harm() <= set(harm), result

    def distribute(self):
        self.run(manual.maintenance("Distribute changed files")[0])

    def restart_agents(self):
        self.run(manual.maintenance("Distribute changed files")[1])

    @contextlib.contextmanager
    def drained(self, name):
        """Yield a host between the guide's ``drain`` and ``resume``."""
        host = self.hosts[name]
        drain = f"drain {host.address} 10 > /dev/null 2>&1; declare -p node services"
        variables = self.run(drain)
        yield host
        self.run(f"{variables}resume {host.address}")

    def check_units(self):
        """No unit may have failed, and each agent must resolve both instances."""
        self.on_each("""
            lookup() { dig +short @127.0.0.1 -p 8600 web.service.consul; }
            eventually '[ $(lookup | grep -c ^10) = 2 ]'
            systemctl --failed --no-legend | fails grep .
            journalctl | fails grep -A 30 Traceback
        """)

    def check_doctor(self):
        # Reboots cause suspicions and elections, which stay visible for minutes.
        skipped = "suspicion,elections"
        skipped += self.run("[ -e backup.key ] || printf ,backup")
        self.run(f"eventually 'pyconsul doctor -skip={skipped}'")
