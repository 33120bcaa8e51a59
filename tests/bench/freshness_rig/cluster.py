"""Two secured datacenters with default timings, and a packet filter between the agents.

The addresses and ports are fixed, so each cluster needs its own network namespace.
"""

import base64
import contextlib
import http.client
import itertools
import json
import re
import subprocess
import threading
import time
from pathlib import Path

from harness import wait_until

ROOT, WRITER, READER = (f"{n * 8}-0000-4000-8000-{n * 12}" for n in "abc")
ERRORS = (OSError, http.client.HTTPException, LookupError, ValueError)


def run(*words):
    return subprocess.run(words, check=True, capture_output=True, text=True).stdout


def until(function, seconds=240):
    """Return the first true result of ``function``, which is retried after errors."""
    return wait_until(function, f"after {seconds} s", seconds, 0.2, ignored=ERRORS)


class Agent:
    def __init__(self, program, name, dc, host, *, is_server=True):
        self.program, self.name, self.ip = program, name, f"127.0.{dc}.{host}"
        # The group identifies the agent's packets, whatever their source address.
        self.gid = 40000 + 100 * dc + host
        servers = 3 if dc == 1 else 1
        tls = {"ca_file": "consul-agent-ca.pem", "verify_outgoing": True}
        rpc_tls = {"verify_server_hostname": True, "verify_incoming": is_server}
        tokens = {"agent": WRITER, "dns": READER}
        config = {
            "node_name": name,
            "datacenter": f"dc{dc}",
            "primary_datacenter": "dc1",
            "data_dir": str(Path(name).absolute()),
            "bind_addr": self.ip,
            "client_addr": self.ip,
            "server": is_server,
            "disable_update_check": True,
            "retry_join": [f"127.0.{dc}.{n + 1}" for n in range(servers)],
            "retry_interval": "2s",
            "retry_interval_wan": "2s",
            "encrypt": base64.b64encode(b"k" * 32).decode(),
            "auto_encrypt": {"allow_tls" if is_server else "tls": True},
            "tls": {"defaults": tls, "internal_rpc": rpc_tls},
            "acl": {
                "enabled": True,
                "default_policy": "deny",
                "enable_token_replication": dc > 1,
                "tokens": tokens,
            },
        }
        if is_server:
            stem = f"dc{dc}-server-consul-0"
            tls |= {"cert_file": f"{stem}.pem", "key_file": f"{stem}-key.pem"}
            tokens["replication" if dc > 1 else "initial_management"] = ROOT
            config["bootstrap_expect"] = servers
            config["retry_join_wan"] = ["127.0.1.1", "127.0.1.2", "127.0.2.1"]
        Path(f"{name}.json").write_text(json.dumps(config))
        self._spawn()

    def _spawn(self):
        with Path(f"{self.name}.log").open("a") as log:
            self.process = subprocess.Popen(
                [self.program, "agent", f"-config-file={self.name}.json"],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                group=self.gid,
                start_new_session=True,
            )

    def restart(self):
        """Start the stopped agent, and wait until its HTTP port responds."""
        self._spawn()
        until(lambda: self.request("GET", "status/peers?stale", timeout=30))

    def stop(self, signal_number):
        self.process.send_signal(signal_number)
        try:
            self.process.wait(30)
        except subprocess.TimeoutExpired:  # Consul can hang in its shutdown.
            self.process.kill()
            self.process.wait()

    def request(self, method, path, body=None, token=ROOT, timeout=10):
        """Return the status, headers and body of a response."""
        connection = http.client.HTTPConnection(self.ip, 8500, timeout=timeout)
        with contextlib.closing(connection):
            body = json.dumps(body) if isinstance(body, dict) else body
            connection.request(method, f"/v1/{path}", body, {"X-Consul-Token": token})
            response = connection.getresponse()
            return response.status, response.headers, response.read()

    def api(self, method, path, body=None, **options):
        status, _, data = self.request(method, path, body, **options)
        if status != 200:
            raise OSError(f"{path}: {status} {data[:200]}")
        return json.loads(data or "true")

    def put(self, path, body, **options):
        """Repeat a write until it succeeds."""
        return until(lambda: self.api("PUT", path, body, **options))


class Cluster:
    """Three servers, a client agent, and the server of a secondary datacenter."""

    def __init__(self, program):
        run(program, "tls", "ca", "create")
        for dc in "dc1", "dc2":
            run(program, "tls", "cert", "create", "-server", f"-dc={dc}")
        self.servers = [Agent(program, f"s{n}", 1, n) for n in (1, 2, 3)]
        self._create_tokens(self.servers[0])
        self.client = Agent(program, "client", 1, 9, is_server=False)
        self.dc2 = Agent(program, "dc2", 2, 1)
        self.agents = [*self.servers, self.client, self.dc2]
        until(lambda: self.dc2.api("GET", "acl/token/self", token=READER))
        until(lambda: self.client.api("GET", "catalog/nodes"))
        self.version, self.token = 0, {"SecretID": READER}
        self.write(self.servers[0])
        run("nft", "add table ip f")
        for hook in "input", "output":
            chain = f"{{ type filter hook {hook} priority 0; }}"
            run("nft", f"add chain ip f {hook} {chain}")
        for agent in self.agents:
            for match in f"meta skgid {agent.gid}", f"ip saddr {agent.ip}":
                run("nft", f"add rule ip f output {match} meta mark set {agent.gid}")

    def _create_tokens(self, server):
        until(lambda: server.api("GET", "acl/token/self"))
        kinds = "node", "service", "key", "session"
        for name, secret in ("write", WRITER), ("read", READER):
            rules = " ".join(f'{k}_prefix "" {{ policy = "{name}" }}' for k in kinds)
            server.put("acl/policy", {"Name": name, "Rules": rules}, timeout=60)
            token = {"SecretID": secret, "Policies": [{"Name": name}]}
            server.put("acl/token", token, timeout=60)

    def leader(self):
        by_address = {f"{server.ip}:8300": server for server in self.servers}
        return until(lambda: by_address[self.servers[0].api("GET", "status/leader")])

    def transfer_leadership(self):
        old = self.leader()

        def has_moved():
            if self.leader() is not old:
                return True
            old.api("POST", "operator/raft/transfer-leader")
            time.sleep(1)
            return False

        until(has_moved)

    def bytes_to_client(self, server):
        sockets = run("ss", "-Htni", "src", self.client.ip, "dst", server.ip)
        return sum(map(int, re.findall(r"bytes_received:(\d+)", sockets)))

    def write(self, server):
        """Write the next version to a key, two services and a config entry."""
        self.version += 1
        text = f"version-{self.version}"
        address = "127.9.{}.{}".format(*divmod(self.version, 256))
        server.put("kv/probe", "x", timeout=2)
        server.put("kv/app/k", text)
        service = {"Service": "web", "Address": address, "Tags": [text]}
        node = {"Node": "external", "Address": "127.8.0.1", "Service": service}
        server.put("catalog/register", node)
        entry = {"Kind": "service-defaults", "Name": "x", "Meta": {"v": text}}
        server.put("config", entry)
        # An agent without servers can delay its response.
        threading.Thread(target=until, args=(self._register,), daemon=True).start()

    def _register(self):
        service = {"Name": "local", "Tags": [f"version-{self.version}"]}
        path = "agent/service/register"
        return self.client.api("PUT", path, service, token=WRITER, timeout=600)

    def issue_token(self):
        """Create ``token``, and wait until it has been replicated."""
        token = self.leader().put("acl/token", {"Policies": [{"Name": "read"}]})
        until(lambda: self.dc2.api("GET", f"acl/token/{token['AccessorID']}"), 20)
        self.token = token
        return token

    def revoke_token(self, server):
        path = f"acl/token/{self.token['AccessorID']}"
        until(lambda: server.request("DELETE", path)[0] < 500)


def packets(senders, receivers):
    """Return the nftables matches for packets in one direction."""
    pairs = itertools.product(senders, receivers)
    return [f"meta mark {a.gid} ip daddr {b.ip}" for a, b in pairs]


def drop_only(matches):
    """Atomically replace the rules that drop packets."""
    rules = (f"add rule ip f input {match} drop" for match in matches)
    run("nft", "; ".join(("flush chain ip f input", *rules)))
