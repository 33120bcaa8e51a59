"""What users have on disk, as one version writes it: an archive for ``tests/data``.

Every later version has to open it whole (``tests/e2e/agent/test_stored_data.py``). Made
by running this file with the version in question::

    PYTHONPATH=tests/support:server:client:support:... \\
        python tests/e2e/agent/stored_data.py OUT.tar.xz

The archive has the ``data`` of a server that was killed, what it said of that
(``said.json``), a snapshot, and the state files of the tools. Since format 3, it also
has virtual IPs, recorded token uses, an encrypted backup and a Vault state file, whose
expected contents are in ``expected.json``. Format 4 adds KV history, a key with a
TTL, a peering and an API gateway. In format 5, the KV history has the state of the
leader's clock, and each of the two tools has a halted rollout and its cache. Format 6
adds blocked deletes, a pending command, the event of a failed watch handler, and a
rollout's restart cache. Format 7 adds the datacenter and restore IDs, and has the
pending command in the state directory. Format 8 has the same content, and the space
that a server reserves for elections. Format 9 adds overrides, and format 10 has the
same content. Format 11 adds a template's last good inputs. Format 12 adds the digest of
that template's output, and the addresses of an area's peer. Formats 13 to 15 have the
same content. Format 16 adds the period that the restore has undone, and the lineage in
the backup. Writing the archive requires ``vault``.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import polling
from dnslib import DNSRecord
from real_vault import RealVault
from running_agent import RunningAgent, free_port
from template_process import Process, until

GOSSIP_KEY = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
AREA_PEER = "127.0.12.3", 8300
SERVER = f'encrypt = "{GOSSIP_KEY}"'
SERVER += """
server = true
bootstrap = true
raft_snapshot_threshold = 40
raft_snapshot_interval = "100ms"
performance { raft_multiplier = 1 }
enable_local_script_checks = true
connect { enabled = true }
acl {
  enabled = true
  advice { enabled = true }
  tokens {
    initial_management = "0b1e55ed-0000-4000-8000-000000000001"
    default = "0b1e55ed-0000-4000-8000-000000000001"
  }
}
config_entries {
  bootstrap = [
    { kind = "proxy-defaults", name = "global", config { protocol = "http" } }
  ]
}
"""
ASKED = (
    "/v1/kv/?recurse",
    "/v1/catalog/nodes",
    "/v1/catalog/services",
    "/v1/health/state/any",
    "/v1/catalog/service/db",
    "/v1/agent/services",
    "/v1/agent/checks",
    "/v1/session/list",
    "/v1/query",
    "/v1/config/service-defaults",
    "/v1/config/proxy-defaults",
    "/v1/operator/autopilot/configuration",
    "/v1/config/service-resolver",
    "/v1/config/service-intentions",
    "/v1/connect/ca/roots",
    "/v1/connect/ca/configuration",
    "/v1/acl/tokens",
    "/v1/acl/policies",
    "/v1/acl/roles",
    "/v1/acl/auth-methods",
    "/v1/acl/binding-rules",
    "/v1/operator/area",
    "/v1/kv-history/prefixes",
    "/v1/kv-history/changes/past/?recurse",
    "/v1/peerings",
    "/v1/config/exported-services",
    "/v1/config/api-gateway",
    "/v1/config/tcp-route",
)
POSTED = ("/v1/query", "/v1/connect/intentions", "/v1/operator/area")
TOOLS = {
    "pyconsul": "pyconsul.cli.main",
    "pyconsul-template": "pyconsul_template.cli",
    "pyconsul-replicate": "pyconsul_replicate.cli",
    "envconsul": "pyconsul_envconsul.cli",
}
PUBLIC_KEY = """\
-----BEGIN PUBLIC KEY-----
MIIBIjANBgkqhkiG9w0BAQEFAAOCAQ8AMIIBCgKCAQEAsVi+1WCqhQ1egtOCH2mx
8L34PE0lHeYRpFtCZgvVuw4yGNxQaH7mdxwLypK5LVf5Yfjb+q/I4rOjpgcwfLKK
9/X+op2SGVzXpIMFuLXIkG8LDXvT3CKqz/4SdwLeI4lUlbz97OaGxzs6bYU8vQHJ
sF81DHsh91Fxoysekirh991AXX48uvs3P/dBBx8w8/pyQjWKP5lD/Wwi4ZCmGgKl
MBeHR3hQKN/GQ2POK9v/YFME2nuVktWmkEwLQ57foqQxPFoiPO1RiopCv9vreBIy
3oLCCwweFY7BpooG4+MVLUVA6IUPX5I3cv3AD8x+/qM9cagC8gGehLMhf6PtNzA5
swIDAQAB
-----END PUBLIC KEY-----
"""
SECRET = "c2l4dGVlbiBieXRlcyB0d2ljZSwgYXMgYSBzZWFsLi4="

ROLLOUT_HOSTS = {
    "envconsul": {
        "prefix": {"path": "ship"},
        "exec": {"command": ["sh", "ship.sh"]},
    },
    "pyconsul-template": {
        "template": {
            "contents": '{{ key "ship/mode" }}',
            "destination": "mode",
            "command": "cat mode >> runs; echo >> runs; ! grep -q bad mode",
        }
    },
}
"""Each tool appends the value that it applies to ``runs``, and fails with ``bad``."""
UNCACHED_HOST = "envconsul_uncached"
"""This host has no ``cache`` setting, so it writes a restart cache."""
PENDING_COMMAND = "pyconsul-template -once -config pending.hcl"
FAILED_WATCH = "pyconsul watch -once -type=event -name=migrate -state-file=failed"


def tool(agent: RunningAgent, folder: Path, line: str, status: int = 0) -> str:
    """Run one of our commands in a directory, and check its exit status."""
    name, *words = line.split()
    code = f"import sys; from {TOOLS[name]} import main; sys.exit(main())"
    address = {"CONSUL_HTTP_ADDR": f"127.0.0.1:{agent.ports['http']}"}
    done = subprocess.run(
        [sys.executable, "-c", code, *words],
        cwd=folder,
        env=os.environ | address | {"XDG_STATE_HOME": str(folder / "state")},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == status, (line, done.stdout, done.stderr)
    return done.stdout


def fill(agent: RunningAgent, folder: Path) -> None:
    """Write one of everything that is kept."""

    def put(path: str, body: object = None) -> object:
        method = "POST" if path in POSTED else "PUT"
        status, answer = agent.request(method, path, body)
        assert status == 200, (path, answer)
        return answer

    for number in range(100):
        put(f"/v1/kv/many/{number % 30}", b"value %d" % number)
    put("/v1/kv/app/limit?flags=42", b"10")
    put("/v1/kv/app/bytes", bytes(range(256)))
    put("/v1/kv/app/large", b"l" * 50_000)
    put("/v1/kv/app/gone", b"")
    agent.request("DELETE", "/v1/kv/app/gone")
    put(
        "/v1/catalog/register",
        {
            "Node": "outside",
            "Address": "10.0.0.9",
            "NodeMeta": {"rack": "r7"},
            "Service": {
                "ID": "db1",
                "Service": "db",
                "Port": 5432,
                "Tags": ["main"],
                "Meta": {"zone": "a"},
                "TaggedAddresses": {"lan": {"Address": "10.0.0.9", "Port": 5432}},
            },
            "Check": {"CheckID": "db1", "Status": "passing", "ServiceID": "db1"},
        },
    )
    put(
        "/v1/agent/service/register",
        {
            "Name": "web",
            "Port": 80,
            "Tags": ["v1"],
            "Meta": {"version": "1"},
            "Checks": [
                {"CheckID": "web-ttl", "TTL": "1000h"},
                {"CheckID": "web-tcp", "TCP": "127.0.0.1:1", "Interval": "1000h"},
            ],
        },
    )
    put("/v1/agent/check/pass/web-ttl?note=fine")
    put("/v1/agent/maintenance?enable=true&reason=kept")
    session = put("/v1/session/create", {"Name": "kept", "Behavior": "delete"})
    assert isinstance(session, dict)
    put(f"/v1/kv/app/lock?acquire={session['ID']}", b"held")
    put("/v1/query", {"Name": "db", "Service": {"Service": "db", "OnlyPassing": True}})
    put("/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})
    put(
        "/v1/config", {"Kind": "service-resolver", "Name": "Web", "Subsets": {"v1": {}}}
    )
    intention = {"SourceName": "web", "DestinationName": "db", "Action": "allow"}
    put("/v1/connect/intentions", intention | {"Meta": {"team": "a"}})
    put("/v1/connect/intentions/exact?source=*&destination=web", {"Action": "deny"})
    put(
        "/v1/acl/policy", {"Name": "read", "Rules": 'key_prefix "" { policy = "read" }'}
    )
    put("/v1/acl/role", {"Name": "reader", "Policies": [{"Name": "read"}]})
    put("/v1/acl/token", {"Description": "kept", "Roles": [{"Name": "reader"}]})
    issuer = {"JWTValidationPubKeys": [PUBLIC_KEY]}
    put("/v1/acl/auth-method", {"Name": "ci", "Type": "jwt", "Config": issuer})
    put(
        "/v1/acl/binding-rule",
        {"AuthMethod": "ci", "BindType": "role", "BindName": "reader"},
    )
    put("/v1/operator/area", {"PeerDatacenter": "dc3"})
    put("/v1/event/fire/deploy", b"1")
    (folder / "each.j2").write_text("{{ item.value }}")
    (folder / "key").write_text(SECRET)
    for line in (
        "pyconsul snapshot save backup.snap",
        "envconsul -once -key limit=app/limit -cache plain.cache env",
        "envconsul -once -key limit=app/limit -cache sealed.cache "
        "-cache-key-file key env",
        "pyconsul watch -once -type=event -name=deploy -state-file=seen cat",
    ):
        tool(agent, folder, line)
    source = RunningAgent(folder, "-dev", "-datacenter=dc2", node="source")
    try:
        source.request("PUT", "/v1/kv/shop/open", b"yes")
        address = f"127.0.0.1:{source.ports['http']}"
        line = f"pyconsul-replicate -once -source-addr {address} -prefix shop"
        tool(agent, folder, line)
    finally:
        source.stop(signal.SIGKILL)
    (folder / "each.hcl").write_text(
        'template { source = "each.j2" for_each = "ls(\'many\')"'
        ' destination = "made/{{ item.key }}.txt" }'
    )
    tool(agent, folder, "pyconsul-template -once -config each.hcl")


def virtual_ip(agent: RunningAgent, service: str) -> str:
    """Return the virtual IP of a service, as soon as the agent serves one."""
    query = DNSRecord.question(f"{service}.virtual.consul")
    server = "127.0.0.1", agent.ports["dns"], True, 20
    records = polling.until(lambda: DNSRecord.parse(query.send(*server)).rr, service)
    return str(records[0].rdata)


def fill_format_3(agent: RunningAgent, folder: Path) -> dict[str, object]:
    """Write what format 3 added, and return what a later version must find."""
    proxy = {
        "Service": "db-proxy",
        "Kind": "connect-proxy",
        "Port": 21000,
        "Proxy": {"DestinationServiceName": "db"},
    }
    node = {"Node": "outside", "SkipNodeUpdate": True}
    agent.put("/v1/catalog/register", node | {"Service": proxy})
    virtual_ips = {name: virtual_ip(agent, name) for name in ("web", "db")}

    token = agent.put("/v1/acl/token", {"Roles": [{"Name": "reader"}]})
    agent.get(f"/v1/kv/app/limit?token={token['SecretID']}")
    agent.eventually("/v1/acl/advice", lambda uses: token["AccessorID"] in str(uses))

    settings = {
        "snapshot": {"interval": "0", "encryption_key_file": "key"},
        "backup_destinations": {"local_storage": [{"path": "backups"}]},
    }
    (folder / "backups").mkdir()
    (folder / "backup.json").write_text(json.dumps({"snapshot_agent": settings}))
    tool(agent, folder, "pyconsul snapshot agent -config-file=backup.json")

    (folder / "vault.ctmpl").write_text(
        '{{ with secret "sys/tools/random" "bytes=8" }}'
        "{{ .Data.random_bytes }}{{ end }}"
    )
    (folder / "vault").mkdir()
    vault = RealVault(folder / "vault")
    try:
        tool(
            agent,
            folder,
            f"pyconsul-template -vault-addr={vault.url} -vault-token={vault.token} "
            "-vault-state-file=vault.state -vault-state-key-file=key "
            "-template=vault.ctmpl:vault.out -exec=true",
        )
    finally:
        vault.stop()
        shutil.rmtree(folder / "vault")
    return {
        "virtual_ips": virtual_ips,
        "advised_token": token["AccessorID"],
        "day": int(time.time() // 86_400),
        "vault_secret": (folder / "vault.out").read_text(),
    }


def fill_format_4(agent: RunningAgent, folder: Path) -> dict[str, object]:
    """Write what format 4 added, and return what a later version must find."""
    agent.put("/v1/kv/app/temporary?ttl=87600h", b"expires")
    agent.put("/v1/kv-history/prefix/past/?max-versions=2&max-age=87600h")
    for start in range(0, 600, 100):
        keys = (f"past/tree/{number}" for number in range(start, start + 100))
        agent.put("/v1/txn", [{"KV": {"Verb": "set", "Key": key}} for key in keys])
    for number in range(4):
        agent.put("/v1/kv/past/port", b"%d" % number)
        agent.put("/v1/kv/past/secret", b"%d" % number)
    agent.request("DELETE", "/v1/kv-history/changes/past/secret")
    index = agent.get("/v1/kv/past/secret")[0]["ModifyIndex"]
    agent.request("DELETE", "/v1/kv/past/tree/?recurse")

    assert agent.request("POST", "/v1/peering/token", {"PeerName": "east"})[0] == 200
    listener = {"Name": "tcp", "Port": 8443, "Protocol": "tcp"}
    export = {"Name": "db", "Consumers": [{"Peer": "east"}]}
    route = {"Parents": [{"Name": "edge"}], "Services": [{"Name": "bank"}]}
    for entry in (
        {"Kind": "exported-services", "Name": "default", "Services": [export]},
        {"Kind": "service-defaults", "Name": "bank", "Protocol": "tcp"},
        {"Kind": "api-gateway", "Name": "edge", "Listeners": [listener]},
        {"Kind": "tcp-route", "Name": "bank", **route},
    ):
        agent.put("/v1/config", entry)
    agent.eventually("/v1/config/tcp-route/bank", lambda route: "Bound" in str(route))
    tool(agent, folder, "pyconsul snapshot save format-4.snap")
    # More writes put the records into a Raft snapshot, and the last ones into the log.
    for number in range(50):
        agent.put("/v1/kv/filler", b"%d" % number)
    time.sleep(1)
    agent.put("/v1/kv/past/port?ttl=87600h", b"last")
    agent.put("/v1/kv-history/prefix/past/?max-bytes=1000000")
    return {"before_deletion": index}


@contextlib.contextmanager
def rollout_host(agent: RunningAgent, folder: Path, name: str) -> Iterator[Process]:
    """Run one of ``ROLLOUT_HOSTS`` in its directory."""
    path = Path(sys.executable).with_name(name.partition("_")[0])
    program = (str(path), "-config=host.json")
    address = {"CONSUL_HTTP_ADDR": f"127.0.0.1:{agent.ports['http']}"}
    (folder / name / "runs").write_text("")
    host = Process(folder / name, program, address)
    try:
        yield host
    finally:
        host.end(signal.SIGINT)
        host.log.unlink()


def fill_format_5(agent: RunningAgent, folder: Path) -> None:
    """Release the value ``two`` with both tools, and halt them with ``bad``."""
    agent.put("/v1/kv/ship/mode", b"one")
    with contextlib.ExitStack() as stack:
        hosts = []
        configs = ROLLOUT_HOSTS | {UNCACHED_HOST: ROLLOUT_HOSTS["envconsul"]}
        for name, settings in configs.items():
            (directory := folder / name).mkdir()
            healthy = {"stable": "1s"}
            rollout = {"lock": f"rollouts/{name}", "host": "a", "healthy": healthy}
            shared = {"rollout": rollout, "cache": "cache"}
            if name == UNCACHED_HOST:
                del shared["cache"]
            (directory / "host.json").write_text(json.dumps(settings | shared))
            (directory / "ship.sh").write_text(
                'echo "$mode" >> runs; [ "$mode" != bad ] && exec sleep 120'
            )
            hosts.append(stack.enter_context(rollout_host(agent, folder, name)))
            hosts[-1].wrote("runs", "one\n")
            ledger = f"/v1/kv/rollouts/{name}/.ledger"
            until("a ledger", lambda path=ledger: agent.request("GET", path)[0] == 200)
        agent.put("/v1/kv/ship/mode", b"two")
        for name in configs:
            tool(agent, folder, f"pyconsul rollout wait rollouts/{name} ship/mode")
        agent.put("/v1/kv/ship/mode", b"bad")
        for host in hosts:
            host.wrote("runs", "one\ntwo\nbad\ntwo\n")
        time.sleep(3)


@contextlib.contextmanager
def replication_source(folder: Path) -> Iterator[tuple[RunningAgent, str]]:
    """Run the stored server of ``dc2``, and yield it with the replicator's flags."""
    source = RunningAgent(
        folder,
        *("-server", "-bootstrap", "-datacenter=dc2", f"-data-dir={folder}/source"),
        '-hcl=server_rejoin_age_max="876000h" performance { raft_multiplier = 1 }',
        node="source",
    )
    try:
        yield source, f"-source-addr 127.0.0.1:{source.ports['http']} -prefix stock"
    finally:
        source.stop()


def fill_format_6(agent: RunningAgent, folder: Path) -> None:
    """Leave unfinished work for the replicator, the template tool and a watch."""
    with replication_source(folder) as (source, flags):
        for number in range(60):
            source.put(f"/v1/kv/stock/item-{number}", b"1")
        tool(agent, folder, f"pyconsul-replicate -once {flags}")
        source.request("DELETE", "/v1/kv/stock/?recurse")
        tool(agent, folder, f"pyconsul-replicate -once {flags}", status=14)

    (folder / "pending.hcl").write_text(
        'template { contents = "text" destination = "pending/out"'
        ' command = "test -e repaired && echo ran >> command-runs" }'
    )
    tool(agent, folder, PENDING_COMMAND, status=14)

    agent.put("/v1/event/fire/migrate", b"7")
    agent.eventually("/v1/event/list?name=migrate", bool)
    tool(agent, folder, f"{FAILED_WATCH} false", status=1)


def fill_format_7(agent: RunningAgent, folder: Path) -> dict[str, object]:
    """Give the server a restore ID, and return what a later version must find."""
    tool(agent, folder, "pyconsul snapshot save format-7.snap")
    tool(agent, folder, "pyconsul snapshot restore format-7.snap")
    agent.put("/v1/kv/filler", b"after the restore")
    return {"identity": agent.get("/v1/status/identity")}


def fill_format_9(agent: RunningAgent, folder: Path) -> dict[str, object]:
    """Set overrides, and return what a later version must find."""
    for name in ("blue", "green"):
        service = {"Service": "shop", "Port": 80, "Tags": [name]}
        node = {"Node": name, "Address": "127.0.0.9"}
        agent.put("/v1/catalog/register", node | {"Service": service})
    for line in (
        "override set -service=shop -tag=blue -add-tag=live shop-live",
        "override set -service=shop -tag=blue -weight=19 shop-weight",
        "maint -enable -node=green -service=shop -reason=disk",
        "snapshot save format-9.snap",
    ):
        tool(agent, folder, f"pyconsul {line}")
    return {"overridden": overridden(agent)}


def overridden(agent: RunningAgent) -> dict[str, object]:
    """Return the names of the overrides, and the instances that get requests."""
    entries = agent.get("/v1/health/service/shop?passing")
    return {
        "rules": [rule["Name"] for rule in agent.get("/v1/overrides")],
        "passing": [[e["Service"]["Tags"], e["Service"]["Weights"]] for e in entries],
    }


@contextlib.contextmanager
def holding_template(agent: RunningAgent, folder: Path) -> Iterator[Process]:
    """Run a template with ``keep_last_good`` in the directory ``held``."""
    program = str(Path(sys.executable).with_name("pyconsul-template"))
    env = {
        "CONSUL_HTTP_ADDR": f"127.0.0.1:{agent.ports['http']}",
        "STATE_DIRECTORY": str(folder / "held/state"),
    }
    process = Process(folder / "held", (program, "-config=held.json"), env)
    try:
        yield process
    finally:
        process.end(signal.SIGINT)
        process.log.unlink()


def fill_format_11(agent: RunningAgent, folder: Path) -> None:
    """Leave a template that holds the last good value of ``held/limit``."""
    template = {
        "contents": '{{ key "held/limit" | parseInt }} {{ key "held/name" }}',
        "destination": "out",
        "keep_last_good": True,
    }
    (folder / "held/state").mkdir(parents=True)
    (folder / "held/held.json").write_text(json.dumps({"template": template}))
    agent.put("/v1/kv/held/limit", b"10")
    agent.put("/v1/kv/held/name", b"one")
    with holding_template(agent, folder) as process:
        process.wrote("out", "10 one")
        agent.put("/v1/kv/held/limit", b"ten")
        process.said("keeping the last good value")


def area_peer(folder: Path) -> RunningAgent:
    """Run the stored server of ``dc3``, at an address that no other test uses."""
    return RunningAgent(
        folder,
        *("-server", "-bootstrap", "-datacenter=dc3", f"-data-dir={folder}/peer"),
        *(f"-bind={AREA_PEER[0]}", f"-server-port={AREA_PEER[1]}"),
        f"-encrypt={GOSSIP_KEY}",
        '-hcl=server_rejoin_age_max="876000h" performance { raft_multiplier = 1 }',
        node="peer",
    )


def fill_format_12(agent: RunningAgent, folder: Path) -> None:
    """Join the area's peer, and then let it fail, so that its address stays."""
    peer = area_peer(folder)
    try:
        peer.request("POST", "/v1/operator/area", {"PeerDatacenter": "dc1"})
        address = "{}:{}".format(*AREA_PEER)
        join = "operator", "area", "join", "-peer-datacenter=dc3", address
        until("the join", lambda: agent.run(*join).returncode == 0)
        time.sleep(3)
    finally:
        peer.stop(signal.SIGKILL)


def asked(agent: RunningAgent) -> dict[str, object]:
    """Return what the server says of what it keeps."""
    return {path: agent.get(path) for path in ASKED}


def main(out: str) -> None:
    """Write the archive."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "server.hcl").write_text(SERVER)
        data = folder / "data"
        flags = (f"-data-dir={data}", f"-config-file={folder / 'server.hcl'}")
        tls = f"-hcl=ports {{ grpc_tls = {free_port()} }}"  # Peering tokens need it.
        agent = RunningAgent(folder, *flags, tls)
        try:
            time.sleep(1)
            fill(agent, folder)
            expected = fill_format_7(agent, folder)  # It would erase the later logs.
            expected |= fill_format_3(agent, folder) | fill_format_4(agent, folder)
            fill_format_5(agent, folder)
            fill_format_6(agent, folder)
            expected |= fill_format_9(agent, folder)
            fill_format_11(agent, folder)
            fill_format_12(agent, folder)
            agent.stop()  # A server saves the recorded token uses when it stops.
            agent.start()
            time.sleep(3)
            said = asked(agent)
        finally:
            agent.stop(signal.SIGKILL)
        for log in folder.glob("*.log"):
            log.unlink()
        (folder / "said.json").write_text(json.dumps(said))
        (folder / "expected.json").write_text(json.dumps(expected))
        with tarfile.open(out, "w:xz", preset=9) as archive:
            archive.add(folder, arcname=".")


if __name__ == "__main__":
    main(sys.argv[1])
