"""A drill: break a secured cluster as it breaks in production, and ask the doctor.

Each test breaks one thing, expects its cause and fix in the output, and repairs it. The
cluster must then pass every check again. The tests share the cluster, so the last two,
which leave it broken, must stay last.
"""

import base64
import contextlib
import datetime
import json
import os
import random
import re
import shutil
import subprocess
import sys
import uuid

import pytest
from certificates import server_files
from cluster import Cluster, Namespaces, Node
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from foreign import needs, running
from full_disk import TinyDisk
from polling import eventually
from scale import scaled

pytestmark = [
    pytest.mark.skipif(
        not (Namespaces.possible() and TinyDisk.possible()),
        reason="needs network and mount namespaces",
    ),
    pytest.mark.timeout(240),
]
ROOT = "drill-management-token"
PLAIN = {name: value for name, value in os.environ.items() if "CONSUL" not in name}
PYCONSUL = (sys.executable, "-m", "pyconsul.cli.main")
DNS_RULES = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'


def gossip_key():
    return base64.b64encode(os.urandom(32)).decode()


def tls_settings(folder):
    folder.mkdir()
    (files,) = server_files(folder, "dc1")
    paths = {
        name: getattr(files, name) for name in ("ca_file", "cert_file", "key_file")
    }
    verify = {"verify_incoming": True, "verify_outgoing": True}
    return {"internal_rpc": paths | verify | {"verify_server_hostname": True}}


class Drill:
    """Three servers and two client agents with ACLs, TLS, gossip encryption and DNS.

    The doctor runs through ``c1`` with a read-only token, and ``c2`` gets broken.
    """

    def __init__(self, folder, stack):
        self.folder = folder
        tokens = dict.fromkeys(("initial_management", "agent", "dns"), ROOT)
        acl = {"enabled": True, "default_policy": "deny", "token_ttl": "1s"}
        settings = {
            "acl": acl | {"tokens": tokens, "policy_ttl": "1s"},
            "encrypt": gossip_key(),
            "tls": tls_settings(folder / "tls"),
            "telemetry": {"prometheus_retention_time": "1m", "disable_hostname": True},
            "autopilot": {"server_stabilization_time": "0s"},
        }
        self.cluster = Cluster(folder, 3, 2, network=Namespaces(), settings=settings)
        self.disks = {}
        for node in self.cluster.servers:
            disk = self.disks[node] = TinyDisk(node.folder / "data", 100 << 20)
            stack.callback(disk.close)
            node.prefix += disk.prefix
        stack.callback(self.cluster.close)
        self.c1, self.c2 = self.cluster.clients
        own = shutil.copytree(folder / "tls", self.c2.folder / "tls")
        tls = json.dumps({"tls": settings["tls"]}).replace(f"{folder}/tls", str(own))
        (self.c2.folder / "z.json").write_text(tls)
        self.c2.flags = [f"-config-file={self.c2.folder}/z.json"]
        for node in self.cluster.nodes:
            node.flags = [*node.flags, "-dns-port=8600"]
            node.start()
        self.c1.eventually(f"/v1/catalog/nodes?token={ROOT}", lambda n: len(n) == 5)
        policies = {"Policies": [{"Name": "builtin/global-read-only"}]}
        self.reader = self.put("acl/token", policies)["SecretID"]
        backups = folder / "backups"
        backups.mkdir()
        flags = [*self.flags(ROOT), f"-local-path={backups}"]
        log = folder / "snapshot-agent.log"
        stack.enter_context(running(log, *PYCONSUL, "snapshot", "agent", *flags))

    def flags(self, token, node=None):
        return [f"-http-addr=unix://{(node or self.c1).socket}", f"-token={token}"]

    def doctor(self, node=None):
        command = [*PYCONSUL, "doctor", *self.flags(self.reader, node)]
        return subprocess.run(
            command, env=PLAIN, capture_output=True, text=True, timeout=100, check=False
        )

    def expect(self, check, cause, fix, act=lambda: None, node=None):
        """Wait for a finding of ``check`` whose message and fix match the patterns."""
        pattern = (
            rf"^\[(warning|critical)\] {check}\n(    .*\n)*?"
            rf"    .*{cause}.*\n    Fix: .*{fix}"
        )

        def diagnose():
            act()
            return self.doctor(node)

        done = eventually(diagnose, lambda done: re.search(pattern, done.stdout, re.M))
        assert done.returncode in (1, 2)
        assert ROOT not in done.stdout
        return done.stdout

    def expect_nothing(self):
        done = eventually(self.doctor, lambda done: done.returncode == 0)
        assert re.fullmatch(r"OK: \d+ ok\n(\[ok\] [a-z-]+\n)+", done.stdout)

    def put(self, path, body=None, node=None, token=ROOT):
        return (node or self.c1).put(f"/v1/{path}?token={token}", body)

    def metrics(self, node):
        return node.get(f"/v1/agent/metrics?format=prometheus&token={ROOT}")

    def crash(self, *nodes):
        """Kill agents. Until gossip notices, each run would wait for their reports."""
        for node in nodes:
            node.kill()
        names = {node.name for node in nodes}
        self.c1.eventually(
            f"/v1/agent/members?token={ROOT}",
            lambda members: (
                not names & {m["Name"] for m in members if m["Status"] == 1}
            ),
        )

    def delete(self, path):
        assert self.c1.request("DELETE", f"/v1/{path}?token={ROOT}")[0] == 200

    def token(self, rules):
        policy = self.put("acl/policy", {"Name": uuid.uuid4().hex, "Rules": rules})
        return self.put("acl/token", {"Policies": [{"ID": policy["ID"]}]})

    @contextlib.contextmanager
    def agent_token(self, kind, rules):
        token = self.token(rules)
        self.put(f"agent/token/{kind}", {"Token": token["SecretID"]}, self.c2)
        yield token
        self.put(f"agent/token/{kind}", {"Token": ROOT}, self.c2)

    def followers(self):
        leader = self.c1.eventually("/v1/status/leader", bool)
        return [n for n in self.cluster.servers if leader != f"{n.address}:8300"]

    def new_client(self, **settings):
        """Start another client agent, whose ``settings`` override the cluster's."""
        number = 100 + len(self.cluster.clients) + 1
        node = Node(self.cluster, number, f"c{number - 100}", False, [])
        self.cluster.nodes.append(node)
        (node.folder / "z.json").write_text(json.dumps(settings))
        node.flags = [f"-config-file={node.folder}/z.json"]
        return node

    @contextlib.contextmanager
    def tls_files(self, contents):
        """Replace TLS files of ``c2``, which reloads them."""
        folder = self.c2.folder / "tls"
        for name, data in contents.items():
            (folder / name).write_bytes(data)
        yield
        shutil.copytree(self.folder / "tls", folder, dirs_exist_ok=True)


@contextlib.contextmanager
def firewall(node, rule):
    """Drop the packets that ``node`` sends and that match an ``ip rule`` selector."""

    def ip_rule(words):
        command = [*node.prefix[:4], "ip", "rule", *words.split()]
        subprocess.run(command, check=True)

    # The kernel's first rule would deliver loopback traffic before any other rule.
    ip_rule("add pref 20 lookup local")
    ip_rule("del pref 0")
    ip_rule(f"add pref 10 {rule} blackhole")
    try:
        yield
    finally:
        ip_rule("del pref 10")
        ip_rule("add pref 0 lookup local")
        ip_rule("del pref 20")


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        drill = Drill(tmp_path_factory.mktemp("drill"), stack)
        drill.expect_nothing()
        yield drill


@pytest.fixture
def drill(shared):
    yield shared
    shared.expect_nothing()


def test_deleted_dns_token(drill):
    with drill.agent_token("dns", DNS_RULES) as token:
        drill.delete(f"acl/token/{token['AccessorID']}")
        drill.expect("agent-tokens", "tokens.dns was deleted.*: c2", "agent-token dns")
        drill.expect("dns", "service.consul returns SERVFAIL.*: c2", "agent-tokens")
        for test in ("token", "dns"):
            line = f'consul_agent_self_test_failures{{test="{test}"}} 1'
            assert line in drill.metrics(drill.c2)


@pytest.mark.repetition(of="test_deleted_dns_token")
def test_deleted_policy_of_the_dns_token(drill):
    with drill.agent_token("dns", DNS_RULES) as token:
        drill.delete(f"acl/policy/{token['Policies'][0]['ID']}")
        drill.expect("dns", "DNS token lacks node:read.*: c2", "builtin/dns")


def test_deleted_agent_token(drill):
    with drill.agent_token("agent", 'node "c2" { policy = "write" }') as token:
        drill.delete(f"acl/token/{token['AccessorID']}")
        drill.expect("agent-tokens", "tokens.agent was deleted.*: c2", "token agent")


@pytest.mark.repetition(of="test_deleted_agent_token")
def test_agent_token_of_another_node(drill):
    with drill.agent_token("agent", 'node "c1" { policy = "write" }'):
        drill.expect("agent-tokens", "lacks node:write.*: c2", "-node-identity")


def test_deleted_service_token_hides_a_failing_check(drill):
    token = drill.token('service "web" { policy = "write" }')
    service = {"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}}
    drill.put("agent/service/register", service, drill.c2, token["SecretID"])
    drill.delete(f"acl/token/{token['AccessorID']}")
    drill.put("agent/check/fail/service:web", node=drill.c2)
    drill.expect(
        "anti-entropy", "deny the registration of .*web.*: c2", "service:write"
    )
    drill.put("agent/service/register", service, drill.c2)


def test_service_registered_only_in_the_catalog(drill):
    entry = {"Node": "c2", "Address": drill.c2.address, "SkipNodeUpdate": True}
    drill.expect(
        "anti-entropy",
        "c2 will remove .*: service db",
        "services register",
        lambda: drill.put("catalog/register", entry | {"Service": {"Service": "db"}}),
    )
    drill.put("catalog/deregister", {"Node": "c2", "ServiceID": "db"})


@pytest.mark.repetition(of="test_service_registered_only_in_the_catalog")
def test_service_deregistered_only_in_the_catalog(drill):
    drill.put("agent/service/register", {"Name": "cache"}, drill.c2)
    drill.expect(
        "anti-entropy",
        "catalog lacks 1 .* on c2",
        "deregister them with the agent",
        lambda: drill.put("catalog/deregister", {"Node": "c2", "ServiceID": "cache"}),
    )
    drill.put("agent/service/deregister/cache", node=drill.c2)


def test_blocked_dns_port(drill):
    with firewall(drill.c2, "ipproto udp dport 8600"):
        drill.expect("dns", "no response from 127.0.0.1 port 8600.*: c2", "firewall")


def test_blocked_rpc_port(drill):
    with firewall(drill.c2, "ipproto tcp dport 8300"):
        drill.expect("rpc", "calls to the servers fail.*: c2", "TCP to port 8300")


def test_blocked_udp(drill):
    with firewall(drill.c2, "ipproto udp dport 8301"):
        drill.expect("gossip", "UDP is blocked .*: c2", "Allow UDP")


def test_expired_certificate(drill):
    folder = drill.folder / "tls"
    path = folder / "dc1-server-consul-0.pem"
    valid = x509.load_pem_x509_certificate(path.read_bytes())
    ca_key = (folder / "consul-agent-ca-key.pem").read_bytes()
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    expired = x509.CertificateBuilder(
        valid.issuer,
        valid.subject,
        valid.public_key(),
        7,
        extensions=[*valid.extensions],
    )
    expired = expired.not_valid_before(now - 9 * day).not_valid_after(now - 3 * day)
    signed = expired.sign(
        serialization.load_pem_private_key(ca_key, None), hashes.SHA256()
    )
    with drill.tls_files({path.name: signed.public_bytes(serialization.Encoding.PEM)}):
        drill.expect("certificates", "expired 3 days ago: c2", "Replace the file")


@pytest.mark.repetition(of="test_expired_certificate")
def test_certificates_from_another_ca(drill):
    tls_settings(drill.folder / "other")
    files = {path.name: path.read_bytes() for path in drill.folder.glob("other/*")}
    with drill.tls_files(files):
        drill.expect("rpc", "TLS handshake.*unknown authority.*: c2", "same CA")
        drill.expect("connections", "of s1, s2, s3 is rejected by c2", "ca_file")


@contextlib.contextmanager
def blocked_tcp_gossip(drill, rng):
    source, target = rng.choice(
        [(drill.c1, drill.c2), *((drill.c2, one) for one in drill.cluster.servers)]
    )
    with firewall(source, f"to {target.address} ipproto tcp dport 8301"):
        yield f"from {source.name} to {target.name} at {target.address}:8301", "TCP"


@contextlib.contextmanager
def blocked_unused_rpc_path(drill, rng):
    source, target = rng.sample(drill.followers(), 2)
    with firewall(source, f"to {target.address} ipproto tcp dport 8300"):
        yield f"New RPC connections from {source.name} to {target.name} fail", "8300"


@contextlib.contextmanager
def mtu_mismatch(drill, rng, switch_mtu):
    """Let a server and ``c2`` send jumbo frames that the switch between them drops."""
    server, network = rng.choice(drill.cluster.servers), drill.cluster.network
    for node in (server, drill.c2):
        network.set_mtu(node, rng.randint(6000, 9000), switch_mtu)
    try:
        yield server.name
    finally:
        for node in (server, drill.c2):
            network.set_mtu(node, 1500, 1500)


@contextlib.contextmanager
def lost_large_replies(drill, rng):
    with mtu_mismatch(drill, rng, 4000) as server:
        yield f"Large RPC replies from {server} do not reach c2,", "MTU"


@contextlib.contextmanager
def lost_handshakes(drill, rng):
    with mtu_mismatch(drill, rng, 1500) as server:
        yield f"TLS handshakes from c2 to {server} time out", "MTU"


@contextlib.contextmanager
def untrusted_client_certificate(drill, rng):
    folder = drill.folder / uuid.uuid4().hex
    tls_settings(folder)
    with drill.tls_files({one.name: one.read_bytes() for one in folder.glob("dc1-*")}):
        yield (
            "client certificate of c2 is rejected by s1, s2, s3",
            "CA that the servers",
        )
        drill.expect("rpc", "close them.*: c2", "client certificate")


@contextlib.contextmanager
def unreachable_advertised_address(drill, rng):
    address = f"10.77.0.{rng.randint(200, 250)}"
    node = drill.new_client(advertise_addr=address)
    node.start()
    cause = f"{node.name} runs .* from {node.address}, .* address {address}:8301"
    yield cause, "advertise_addr"
    drill.expect("connections", f"own advertised address {address}", "", node=node)
    drill.crash(node)
    path = f"/v1/agent/force-leave/{node.name}?prune&token={ROOT}"
    drill.c1.put(path)


@pytest.mark.parametrize(
    "breakage",
    [
        blocked_tcp_gossip,
        lost_large_replies,
        untrusted_client_certificate,
        unreachable_advertised_address,
        blocked_unused_rpc_path,
        lost_handshakes,
    ][: scaled(2, 6, quick=1)],
)
@pytest.mark.parametrize("seed", range(scaled(1, 3)))
def test_broken_path(drill, breakage, seed):
    with breakage(drill, random.Random(seed)) as (cause, fix):
        drill.expect("connections", cause, fix)


def test_wrong_gossip_key(drill):
    node = drill.new_client(encrypt=gossip_key())
    node.start()
    cause = f"{node.address} has a wrong or missing gossip encryption key"
    drill.expect("gossip", cause, "move serf/local.keyring")
    drill.expect("quorum", "No known Consul servers", "encryption key", node=node)
    node.kill()
    (node.folder / "data/serf/local.keyring").unlink()
    node.flags = []
    node.start()


@needs("faketime")
def test_clock_skew(drill):
    # The faketime command would leave the agent running when it is killed.
    shown = subprocess.check_output(["faketime", "-m", "-f", "+0", "env"], text=True)
    (preload,) = re.findall("^LD_PRELOAD=.*", shown, re.M)
    node = drill.new_client()
    offset = node.folder / "clock"
    offset.write_text("+630")
    settings = ("CACHE_DURATION=1", "DONT_FAKE_MONOTONIC=1", f"TIMESTAMP_FILE={offset}")
    node.prefix += ["env", preload, *(f"FAKETIME_{text}" for text in settings)]
    node.start()
    drill.expect("clocks", f"{node.name} is 10 minutes ahead", "NTP")
    offset.write_text("+0")


def test_full_disk(drill):
    server = drill.followers()[0]
    drill.disks[server].fill()
    drill.expect("limits", f"{server.name} uses 100%.* disk is full", "Free disk space")
    drill.disks[server].free()


def test_lagging_follower(drill):
    server, other = drill.followers()
    (leader,) = set(drill.cluster.servers) - {server, other}
    # The rule covers both peers, because a busy host can cause an election.
    with firewall(server, "ipproto tcp sport 8300"):
        for number in range(300):
            drill.put(f"kv/load/{number}", b"x", leader)
        cause = rf"{server.name} is unhealthy: it lags \d{{3,}} log entries behind"
        drill.expect("quorum", cause, "port 8300", node=leader)


def test_crashed_server(drill):
    server, other = drill.followers()
    drill.crash(server)
    cause = f"server {server.name} .* was removed"
    output = drill.expect("lost-servers", cause, f"dismiss {server.name}")
    assert "Run 3 or 5 servers" not in output
    eventually(lambda: "autopilot_lost_servers 1" in drill.metrics(other))
    server.start()


def test_cloned_machine(shared):
    node = shared.new_client(node_id=(shared.c2.folder / "data/node-id").read_text())
    node.start()
    shared.expect("gossip", "rejected .*conflicting node ID", "delete node-id")
    node.kill()


def test_lost_quorum(shared):
    first, second = shared.followers()
    shared.crash(first, second)
    cause = f"no leader. These servers have failed: {first.name}, {second.name}"
    shared.expect("quorum", cause, "Start the stopped servers")
