"""The first steps, and the tools of the set-up guide, on the shared cluster."""

from base64 import b64encode

import readme_examples
from typed_docs import blocks

from .manual import commands, maintenance

INVOCATION = "systemctl show -P InvocationID pyconsul"


def test_the_readme_runs_from_the_package(dc):
    readme_examples.check_output(dc.admin.run(readme_examples.commands()))


def test_the_first_cluster_runs_from_the_package(dc):
    guide = commands(blocks("docs/getting-started/first-cluster.md"))
    show_logs = "trap '[ $? = 0 ] || tail -n 8 server-*.log' EXIT"
    output = dc.admin.run(f"cd $(mktemp -d)\n{show_logs}\n{guide}")
    assert "web-1: Linux\n" in output
    assert output.count("\nbonjour\n") == 2


def test_the_agents_form_a_cluster_behind_their_firewalls(dc):
    dc.run("eventually '[ $(pyconsul members -wan | grep -c alive) = 3 ]'")
    dc.run("fails timeout 1 bash -c ': < /dev/tcp/10.0.0.1/8300'")


def test_a_watch_follows_a_change(dc):
    with dc.procedure("operate/hosts.md", "Watch for changes") as (block,):
        dc.run(block)
    encoded = b64encode(dc.run("pyconsul kv get app/timeout").strip().encode()).decode()
    dc.hosts["c2"].run(f"eventually 'grep {encoded} /var/log/app-changes.json'")


def test_envconsul_follows_a_change(dc):
    dc.run("pyconsul kv put web/greeting bonjour")
    dc.run("for host in $clients; do eventually 'curl -s $host:8080 | grep bonj'; done")
    dc.check_units()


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


def test_a_change_does_not_start_a_stopped_haproxy(dc):
    dc.hosts["c2"].run("systemctl stop haproxy")
    dc.run("pyconsul kv put app/timeout 77s")
    dc.hosts["c2"].run("""
        eventually 'grep 77s /etc/haproxy/haproxy.cfg'
        sleep 1
        eventually 'pyconsul-template status -config=/etc/pyconsul-template'
        fails systemctl is-active haproxy
        systemctl start haproxy
    """)


def test_the_template_tool_runs_without_root(dc):
    host, title = dc.hosts["c2"], "Run pyconsul-template without root"
    host.run("tar -C / -cf /run/before.tar etc/haproxy etc/pyconsul-template")
    with dc.procedure("operate/systemd.md", title) as (block,):
        host.run(block)
    host.run("""
        pgrep -u templates
        journalctl -u pyconsul-template | fails grep 'Errno 13'
        eventually 'pyconsul-template status -config=/etc/pyconsul-template'
        [ -d /var/lib/pyconsul-template/pending-commands ]
        systemctl stop pyconsul-template
        tar -C / -xf /run/before.tar
        systemctl revert pyconsul-template
        systemctl start pyconsul-template
    """)


def test_take_backups_and_restore_one(dc):
    dc.run("pyconsul kv put kept saved")
    with dc.procedure("operate/hosts.md", "Take backups") as (block,):
        dc.run(block)
        dc.run("eventually 'scp root@10.0.0.3:/var/lib/pyconsul-snapshot/*.snap.enc .'")
    with dc.procedure("operate/automated-backups.md", "Take one backup") as (block,):
        dc.run(block)
    dc.run("pyconsul kv delete kept")
    dc.run("pyconsul snapshot restore -encryption-key-file=backup.key *.snap.enc")
    assert dc.run("pyconsul kv get kept") == "saved\n"
    dc.check_units()
    dc.check_doctor()


def test_the_admin_environment_stops_no_other_host(dc):
    before = dc.on_each(INVOCATION)
    assert "another host" in dc.run("fails pyconsul leave")
    assert "another host" in dc.run("fails pyconsul reload")
    dc.run("ssh root@10.0.0.2 mkdir shops; scp -r shops/keep root@10.0.0.2:shops/")
    local, _ = maintenance("Administer the local agent")
    output = dc.hosts["s2"].run(f". shops/keep/env.sh; fails pyconsul leave\n{local}")
    assert output.count("Node: s2 at 127.0.0.1:8500\n") == 3
    with dc.procedure("operate/host-maintenance.md", "Administer the local agent"):
        assert dc.hosts["c1"].run(local).count("Node: c1 at") == 3
    assert dc.on_each(INVOCATION) == before
