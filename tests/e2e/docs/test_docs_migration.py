"""Run the commands of the migration guide against real Consul.

Each machine of the guide is a directory with its own loopback address.
"""

import json
import re

import pytest
from cluster import Namespaces
from real_consul import needs_consul
from typed_docs import blocks, typed

pytestmark = [
    pytest.mark.skipif(not Namespaces.possible(), reason="needs network namespaces"),
    pytest.mark.interop,
    needs_consul,
]

PAGE = "docs/how-to/operate/migrate-from-consul.md"
RETURN = "docs/how-to/operate/return-to-consul.md"
ROOT = "0e2c0d8e-31a4-4d5c-8f5b-000000000001"
APP = "0e2c0d8e-31a4-4d5c-8f5b-000000000002"
SHELL = f"""
    export CONSUL_HTTP_TOKEN={ROOT} CHECKPOINT_DISABLE=1
    top=$PWD
    on() {{ cd $top/$1; export CONSUL_HTTP_ADDR=127.0.0.$1:8500; }}
    api() {{
        curl -sf -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" $CONSUL_HTTP_ADDR/v1/"$@"
    }}
    shows() {{ api $1 | grep -q "$2"; }}
    peers() {{ api operator/raft/configuration | grep -o '"Voter":[a-z]*'; }}
    voters() {{ [ "$(peers)" = "$(yes '"Voter":true' | head -$1)" ]; }}
    soon() {{ until_ok "$@" 2> /dev/null || until_ok "$@"; }}
    report() {{
        api kv/app/other -X PUT -d x
        for _ in $(seq 30); do "$@" > report && break; done
        cat report
    }}
    # Consul 1.7 starts in legacy ACL mode, and each agent leaves it on its own timer.
    upgraded() {{
        shows acl/token/self '"AccessorID":"[0-9a-f]' &&
            [ "$(api agent/members | grep -o '"acls":"1"' | wc -l)" -ge $1 ] &&
            ! shows agent/members '"acls":"[23]"'
    }}
    stopped() {{ ! curl -s $CONSUL_HTTP_ADDR; }}
    intact() {{
        soon shows kv/app/key?raw value
        CONSUL_HTTP_TOKEN={APP} api kv/app/other -X PUT -d x
        if CONSUL_HTTP_TOKEN={APP} api kv/other -X PUT -d x; then return 1; fi
        shows config/service-defaults/web http
    }}
    consul tls ca create
    consul tls cert create -server
"""
RECORDS = {
    "acl/policy": {"Name": "app", "Rules": 'key_prefix "app/" { policy = "write" }'},
    "acl/token": {"SecretID": APP, "Policies": [{"Name": "app"}]},
    "kv/app/key": "value",
    "config": {"Kind": "service-defaults", "Name": "web", "Protocol": "http"},
}
FILL = "\n".join(
    f"soon api {path} -X PUT -d '{json.dumps(body)}'" for path, body in RECORDS.items()
)


def steps(section, page=PAGE):
    """Return the section's commands, with relative paths and agents as shell jobs."""
    found = []
    for _, text in blocks(page, section):
        text = re.sub(r"/(etc|opt)/", "", text)
        text = re.sub(r"(?m)^(\w+ agent .*)$", r"\1 >> agent.log 2>&1 &", text)
        found.append(re.sub(r"(?m)^\w+ leave$", r"\g<0>\nsoon stopped", text))
    return found


def machine(top, number, **settings):
    address = f"127.0.0.{number}"
    directory = top / str(number) / "consul.d"
    directory.mkdir(parents=True)
    tokens = {"master": ROOT, "agent": ROOT}
    settings = {
        "server": True,
        "node_name": f"n{number}",
        "bind_addr": address,
        "client_addr": address,
        "data_dir": "consul",
        "retry_join": [f"127.0.0.{other}" for other in range(1, 5) if other != number],
        "retry_interval": "200ms",
        "encrypt": "c2l4dGVlbiBieXRlIGtleQ==",
        "ca_file": str(top / "consul-agent-ca.pem"),
        "cert_file": str(top / "dc1-server-consul-0.pem"),
        "key_file": str(top / "dc1-server-consul-0-key.pem"),
        "verify_incoming": True,
        "verify_outgoing": True,
        "verify_server_hostname": True,
        "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
        "autopilot": {"server_stabilization_time": "100ms"},
        "performance": {"raft_multiplier": 1, "leave_drain_time": "100ms"},
        "leave_on_terminate": False,
    } | settings
    (directory / "agent.json").write_text(json.dumps(settings))


def run(top, *parts):
    done = typed(top, "\n".join([SHELL, *parts]))
    logs = {log.parent.name: log.read_text()[-3000:] for log in top.glob("*/agent.log")}
    assert done.returncode == 0, (done.stdout, done.stderr, logs)
    return done.stdout


def test_replace_the_program_and_return_to_the_backup(tmp_path):
    machine(tmp_path, 1, bootstrap=True, retry_join=[])
    check, start, wait = steps("Replace the program")
    wait = wait.replace("-voters=3", "-voters=1")
    [hand_back] = steps("Hand the data back to Consul", RETURN)
    start_consul, _ = steps("Roll back to Consul", RETURN)
    stop, ready = "kill $!; wait $! || true", "soon upgraded 1"
    output = run(
        tmp_path,
        *("on 1", start_consul, ready, FILL, wait, check, stop, start, wait, "intact"),
        *("soon shows discovery-chain/web 240.0.0.", stop),
        "timeout 60 consul agent -config-dir=consul.d 2>&1 || true",
        f"{hand_back.strip()} 2>&1 || true",
        "mv consul/raft consul/raft.pyconsul",
        "cp -a consul/raft.pyconsul/consul-backup consul/raft",
        *(start_consul, ready, "intact"),
    )
    assert "The server will import consul/raft/raft.db" in output
    assert "You can replace these servers one at a time" in output
    assert "invalid database" in output
    # Consul 1.7 has no virtual IPs, so pyconsul has assigned them by its own rules.
    assert "Consul would change the virtual IPs of web" in output


def test_server_by_server_and_back(tmp_path):
    machine(tmp_path, 1, bootstrap=True)
    machine(tmp_path, 2)
    machine(tmp_path, 3)
    machine(tmp_path, 4, server=False)
    start, status, leave = steps("Migrate server by server")
    start_consul, leave_pyconsul = steps("Roll back to Consul", RETURN)
    service = {"Name": "web", "Check": {"TTL": "1h"}, "Connect": {"SidecarService": {}}}
    output = run(
        tmp_path,
        *("on 4", start_consul, "on 1", start_consul, "soon upgraded 2", FILL, "on 4"),
        f"soon api agent/service/register -X PUT -d '{json.dumps(service)}'",
        "api agent/check/pass/service:web -X PUT",
        *("on 1", *steps("Check what carries over")),
        *("on 2", start, "soon voters 2", f"report {status}", "on 1", leave),
        *("on 2", "soon voters 1", "on 4", "intact"),
        *steps("Replace the client agents"),
        "soon shows health/service/web?passing n4",
        "intact",
        "soon shows discovery-chain/web 240.0.0.",
        f"report {status}",
        *("on 3", start_consul, "soon voters 2", "soon upgraded 3", "on 4"),
        *(f"report {status.strip()} -rollback", "on 2", leave_pyconsul),
        *("on 3", "soon voters 1", "on 4", "intact"),
        "soon shows health/service/web?passing n4",
    )
    assert "You can replace these servers one at a time: n1\n" in output
    assert re.findall(r"Next step: (.*?)(?: -id=.*)?\n", output) == [
        "On n1, run: consul leave",
        "None. Every agent of dc1 runs pyconsul.",
        "Make n3 the leader. On n2, run: pyconsul operator raft transfer-leader",
    ]
    assert len(re.findall(r"have \d\d equal and 0 different records", output)) == 2
    assert "Rollback: Possible to Consul 1.7 or later." in output
    assert ROOT not in output
    assert "The server will import" in output
    assert output.count("Nothing that was checked would be lost.") == 4
    assert "update retry_join on every agent: 127.0.0.1" in output


def test_with_a_snapshot_and_back(tmp_path):
    machine(tmp_path, 1, bootstrap=True, retry_join=[])
    save, start, *restore = steps("Migrate with a snapshot")
    start_consul, _ = steps("Roll back to Consul", RETURN)
    stop, ready = "kill $!; wait $! || true", "soon upgraded 1"
    # Most clusters got their management token from a bootstrap.
    forget_token = f"""sed -i.old 's/"master": "{ROOT}", //' consul.d/agent.json"""
    run(
        tmp_path,
        *("on 1", start_consul, ready, FILL, save, stop, forget_token, start, *restore),
        *("intact", "mv consul.d/agent.json.old consul.d/agent.json"),
        "soon shows connect/ca/roots RootCert",
        "api kv/app/later -X PUT -d value",
        *("pyconsul snapshot save back.snap", stop, "mv consul pyconsul", start_consul),
        *(ready, "consul snapshot restore back.snap", "intact"),
        "shows kv/app/later?raw value",
    )
