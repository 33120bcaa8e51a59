"""A server and a client agent serve RPC, HTTP and DNS with zero and empty settings.

Each run sets all keys of the schema at once. A feature that is off hides the zeroes of
its keys, so the runs turn on different features.
"""

import json
import select
import signal
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from certificates import server_files
from dnslib import RCODE, DNSRecord
from polling import eventually
from running_agent import free_port
from zero_settings import REJECTED, ZEROES, nested, zeroes_of

from pyconsul.config.audit import AUDIT
from pyconsul.config.schema_services import CHECK, SERVICE

SLOW_S = 0.2
"""The delay of each peer, without which a timeout of zero can be met."""
DISABLING = {"client_addr", "domain", "limits.kv_max_value_size"}
"""These zeroes turn off what the test requests, as they do in Consul."""
POLICIES = {f"acl{dot}{name}_policy" for dot in "._" for name in ("default", "down")}
"""An empty ACL policy stops the agent, because it could leave the agent open."""


@pytest.fixture
def recursor():
    def respond():
        while (received := listener.recvfrom(512))[0]:
            stopped.wait(SLOW_S)
            listener.sendto(DNSRecord.parse(received[0]).reply().pack(), received[1])

    stopped = threading.Event()
    with socket.socket(type=socket.SOCK_DGRAM) as listener:
        listener.bind(("127.0.0.1", 0))
        thread = threading.Thread(target=respond)
        thread.start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        stopped.set()
        listener.sendto(b"", listener.getsockname())
        thread.join()


def plain(tmp_path):
    return {"limits.rpc_max_burst": 2}


def secured(tmp_path):
    (files,) = server_files(tmp_path, "dc1")
    sink = zeroes_of(AUDIT.fields["sink"].item) | {"path": str(tmp_path / "audit.json")}
    return {
        "audit": {"enabled": True, "sink": {"file": sink}},
        "acl.enabled": True,
        "acl.default_policy": "deny",
        "acl.tokens.initial_management": "root",
        "acl.tokens.default": "root",
        "dns_config.use_cache": True,
        "encrypt": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=",
        "limits.rpc_rate": 10_000,
        "limits.request_limits.mode": "permissive",
        "log_file": f"{tmp_path}/",
        "telemetry.prometheus_retention_time": "1m",
        "tls.internal_rpc.verify_incoming": True,
        "tls.internal_rpc.verify_server_hostname": True,
        "ui_config.enabled": True,
        "use_streaming_backend": False,
        **{
            f"tls.{listener}.{key}": getattr(files, key)
            for listener in ("internal_rpc", "https")
            for key in ("ca_file", "cert_file", "key_file")
        },
    }


def service(address):
    """Return a service whose script check passes, unless a zero times it out."""
    script = {"name": "slow", "args": ["sleep", str(SLOW_S)], "interval": "1s"}
    own = {"name": "web", "address": address, "check": zeroes_of(CHECK) | script}
    zeroes = zeroes_of(SERVICE)
    return nested({key: zeroes[key] for key in zeroes if "." not in key} | own)


def stays_open(port):
    with socket.create_connection(("127.0.0.1", port)) as connection:
        return not select.select([connection], [], [], SLOW_S)[0]


def lookup(agent, name):
    question = DNSRecord.question(name)
    return DNSRecord.parse(question.send("127.0.0.1", agent.ports["dns"], timeout=10))


@pytest.mark.parametrize("features", [plain, secured])
def test_agents_serve_with_all_zeroes(agents, tmp_path, recursor, features):
    omitted = REJECTED | DISABLING | POLICIES
    kept = {path: ZEROES[path] for path in ZEROES.keys() - omitted}
    zeroes, settings = tmp_path / "zeroes.json", features(tmp_path)
    zeroes.write_text(json.dumps(nested(kept)))
    https = {}

    def start(node, *flags):
        if features is secured:
            https[node] = settings["ports.https"] = free_port()
        own = {"performance.raft_multiplier": 1, "recursors": [recursor]} | settings
        own["enable_local_script_checks"] = True
        own["service"] = service(f"127.0.1.{len(node)}")
        own = f"-hcl={json.dumps(nested(own))}"
        data = f"-data-dir={tmp_path / node}"
        return agents(f"-config-file={zeroes}", own, data, *flags, node=node)

    server = start("server", "-server", "-bootstrap")
    client = start("client-1", f"-retry-join=127.0.0.1:{server.ports['serf_lan']}")
    for agent in server, client:
        eventually(
            partial(lookup, agent, "web.service.consul"), lambda r: len(r.rr) == 2
        )
        assert lookup(agent, "shop.example").header.rcode == RCODE.NOERROR
        for _ in range(5):
            assert agent.request("PUT", "/v1/kv/a", b"value") == (200, True)
        write = [{"KV": {"Verb": "set", "Key": "b", "Value": "eA=="}}]
        assert agent.request("PUT", "/v1/txn", write)[0] == 200
        assert agent.request("PUT", "/v1/session/create", {"TTL": "15s"})[0] == 200
        # Without a hold timeout, a token lookup before the join fails for a second.
        assert agent.eventually("/v1/agent/connect/ca/leaf/web", bool)["CertPEM"]

    assert stays_open(server.ports["server"])
    for port in https.values():
        assert stays_open(port)
        assert ssl.get_server_certificate(("127.0.0.1", port))
    with ThreadPoolExecutor() as pool:
        server.process.send_signal(signal.SIGSTOP)
        try:
            slow = pool.submit(client.request, "PUT", "/v1/kv/slow", b"value")
            with pytest.raises(TimeoutError):
                slow.result(1.5)
        finally:
            server.process.send_signal(signal.SIGCONT)
        assert slow.result() == (200, True)
    assert "Traceback" not in server.output() + client.output()
