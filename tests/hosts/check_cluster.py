"""The life of a cluster of five hosts. Each test continues from the previous one."""

import re
from base64 import b64encode

import pytest
import readme_examples
from secure_site import page_blocks
from typed_docs import blocks

from .datacenter import Datacenter
from .manual import commands, maintenance, set_up

INVOCATION = "systemctl show -P InvocationID pyconsul"


@pytest.fixture(scope="module")
def dc(boot, package):
    return Datacenter(boot, package)


def check_services(dc, greeting):
    """A new value must reach every tool, and no unit may have failed."""
    dc.run(f"""
        eventually 'pyconsul kv put app/greeting {greeting}'
        eventually 'pyconsul kv put app/timeout {len(greeting)}1s'
        for address in 10.0.0.11:8080 10.0.0.12:8080 10.0.0.11; do
            eventually "curl -sf -m 5 $address | grep -x {greeting}"
        done
    """)
    dc.hosts["c1"].run(f"""
        eventually 'grep "server {len(greeting)}1s" /etc/haproxy/haproxy.cfg'
        eventually '[ $(grep -c :8080 /etc/haproxy/haproxy.cfg) = 2 ]'
    """)
    encoded = b64encode(greeting.encode()).decode()
    dc.hosts["c2"].run(f"eventually 'grep {encoded} /var/log/app-changes.json'")
    dc.on_each("""
        lookup() { dig +short @127.0.0.1 -p 8600 web.service.consul; }
        eventually '[ $(lookup | grep -c ^10) = 2 ]'
        systemctl --failed --no-legend | fails grep .
        journalctl | fails grep -A 30 Traceback
    """)


def check_doctor(dc):
    # Reboots cause suspicions and elections, which stay visible for minutes.
    dc.run("eventually 'pyconsul doctor -skip=suspicion,elections'")


def test_the_readme_runs_from_the_package(dc):
    readme_examples.check_output(dc.admin.run(readme_examples.commands()))


def test_the_first_cluster_runs_from_the_package(dc):
    guide = commands(blocks("docs/getting-started/first-cluster.md"))
    output = dc.admin.run(f"cd $(mktemp -d)\n{guide}")
    assert "web-1: Linux\n" in output
    assert output.count("\nbonjour\n") == 2


def test_the_agents_form_a_cluster_behind_their_firewalls(dc):
    assert dc.run(set_up("Start the agents")).count(" alive ") == 5
    dc.run("eventually '[ $(pyconsul members -wan | grep -c alive) = 3 ]'")
    dc.run("fails timeout 2 bash -c ': < /dev/tcp/10.0.0.1/8300'")


def test_envconsul_haproxy_and_a_watch_follow_a_change(dc):
    page = "docs/how-to/tools/template.md"
    dc.admin.write("haproxy.cfg.j2", blocks(page, "Example template")[0][1])
    dc.admin.write("haproxy.hcl", blocks(page, "Keep HAProxy up to date")[0][1])
    dc.run(set_up("Run an application under envconsul"))
    assert dc.run(set_up("Put HAProxy in front of it")).endswith("hello\n")
    dc.run(set_up("Watch for changes"))
    check_services(dc, "started")


def test_haproxy_can_be_ordered_after_the_tool_that_reloads_it(dc):
    path = "/run/systemd/system/haproxy.service.d/order.conf"
    dc.hosts["c1"].write(path, "[Unit]\nAfter=pyconsul-template.service\n")
    dc.hosts["c1"].run("""
        systemctl daemon-reload
        systemctl stop pyconsul-template haproxy
        rm /etc/haproxy/haproxy.cfg
        systemctl start pyconsul-template haproxy
        eventually 'curl -sf -m 5 127.0.0.1'
        journalctl -q -u pyconsul-template -p err | fails grep .
    """)


def test_exec_runs_on_both_clients(dc):
    output = dc.run(set_up("Run a command on the nodes"))
    assert sorted(re.findall(r"(\w+): Linux", output)) == ["c1", "c2"], output


def test_a_backup_can_be_restored(dc):
    dc.run("pyconsul kv put kept saved\n" + set_up("Take backups"))
    dc.run("""
        eventually 'scp root@10.0.0.3:/var/lib/pyconsul-snapshot/*.snap.enc .'
        pyconsul kv delete kept
        pyconsul snapshot restore -encryption-key-file=backup.key *.snap.enc
        pyconsul kv get kept | grep -x saved
    """)
    check_services(dc, "restored")
    check_doctor(dc)


def test_the_admin_environment_stops_no_other_host(dc):
    before = dc.on_each(INVOCATION)
    assert "another host" in dc.run("fails pyconsul leave")
    assert "Node: s1 at 10.0.0.1:8501\nWarning" in dc.run("pyconsul reload")
    dc.run("ssh root@10.0.0.2 mkdir shops; scp -r shops/keep root@10.0.0.2:shops/")
    local, _ = maintenance("Administer the local agent")
    output = dc.hosts["s2"].run(f". shops/keep/env.sh; fails pyconsul leave\n{local}")
    assert output.count("Node: s2 at 127.0.0.1:8500\n") == 3
    assert dc.hosts["c1"].run(local).count("Node: c1 at") == 3
    assert dc.on_each(INVOCATION) == before


def test_all_secrets_can_be_rotated(dc):
    prepare, *tls, management, clone, delete, gossip, mesh = page_blocks(
        "docs/how-to/secure/rotate-secrets.md"
    )
    copy, restart = maintenance("Distribute changed files")
    show = "cat /etc/pyconsul/*.hcl"
    secret = r'(?:agent|agent_recovery|dns|encrypt) = "(.+)"'
    old = set(re.findall(secret, "".join(dc.on_each(show).values())))
    assert len(old) == 7
    dc.run(prepare + "".join(step + copy for step in tls) + restart)
    dc.node_ids()
    dc.run(prepare + management + clone + copy + delete + gossip + copy + mesh)
    files = str(dc.on_each(f"{show} /var/lib/pyconsul/serf/*.keyring"))
    assert [each for each in old if each in files] == []
    dc.hosts["c2"].run(maintenance("Administer the local agent")[0])
    check_services(dc, "rotated")
    check_doctor(dc)


def test_a_server_is_replaced_and_the_others_keep_running(dc):
    old = dc.hosts.pop("s1")
    before = dc.on_each(INVOCATION)
    dc.add("s5")
    replace, erase = maintenance("Replace a server")
    output = dc.run(replace + maintenance("Distribute changed files")[0])
    dc.shell += replace.splitlines(keepends=True)[-1]
    assert "Graceful leave complete\n" in output
    assert "Node: s1 at" in output
    dc.node_ids()
    old.run("eventually 'systemctl is-active pyconsul | grep -x inactive'")
    assert before.items() < dc.on_each(INVOCATION).items()
    token = dc.run("cat shops/keep/management.token").strip().encode()
    search = "grep -rlFf - /etc /root /var/lib /var/log"
    old.run(search, token)
    dc.run(erase)
    old.run(f"fails {search}", token)
    old.cut_power()


def test_moved_data_and_all_services_survive_a_rolling_reboot(dc):
    before = dc.node_ids()
    dc.hosts["s2"].run(*maintenance("Move the data to another disk"))
    dc.on_each("touch /run/before-reboot")
    dc.run(*maintenance("Reboot all hosts"))
    dc.on_each("[ ! -e /run/before-reboot ]")
    dc.hosts["s2"].run("[ ! -e /var/lib/pyconsul/node-id ]")
    assert dc.node_ids() == before
    check_services(dc, "rebooted")


def test_the_cluster_returns_from_a_power_cut_with_the_clients_first(dc):
    before = dc.node_ids()
    dc.run("pyconsul kv put kept last")
    for host in dc.hosts.values():
        host.cut_power()
    for name in ("c1", "c2"):
        dc.hosts[name].boot()
    dc.hosts["c1"].run("""
        eventually 'systemctl is-active pyconsul'
        systemctl show -P NRestarts pyconsul | grep -x 0
        systemctl show -P StatusText pyconsul | grep 'waiting for a certificate'
    """)
    for name in ("s5", "s3", "s2"):
        dc.hosts[name].boot()
    assert dc.node_ids() == before
    assert dc.run("pyconsul kv get kept") == "last\n"
    check_services(dc, "powered")
    check_doctor(dc)


def test_the_tools_stop_cleanly(dc):
    dc.on_each("""
        systemctl stop 'envconsul@*' 'pyconsul-*'
        systemctl --failed --no-legend | fails grep .
        fails curl -s 127.0.0.1:8080
    """)
