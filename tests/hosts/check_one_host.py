"""The units on a single server. Each test continues from the previous one."""

import pytest
from scale import soak_only

from .manual import hardware, maintenance, systemd

ADMIN = ". shops/keep/env.sh\n"
SETTINGS = """
performance { raft_multiplier = 1 }
disable_remote_exec = false
enable_local_script_checks = true
check { name = "probe", args = ["sh", "/etc/probe", "check"], interval = "3s" }
watches = [{ type = "nodes", args = ["sh", "/etc/probe", "watch"] }]
"""
SOURCE_CLUSTER = """
ip address add 10.1.0.1/32 dev lo
systemd-run --unit=source pyconsul agent -dev -bind=10.1.0.1 -client=10.1.0.1 \\
    -datacenter=source -grpc-port=-1
eventually 'pyconsul kv put -http-addr=10.1.0.1:8500 shared/value %s'
"""
PROBE = """
set -e
ping -c 1 127.0.0.1
cat /home/visible /tmp/visible
sudo -n touch /etc/written-by-$1
touch /srv/probes/$1
"""


@pytest.fixture(scope="module")
def host(boot, package):
    host = boot("s1", "10.0.0.1")
    host.upload(package)
    host.run("dpkg -i pyconsul_*.deb; pyconsul secure-init -datacenter=shops 10.0.0.1")
    host.write("shops/server-10.0.0.1/settings.hcl", SETTINGS)
    host.write("/etc/probe", PROBE)
    host.write("/etc/sudoers.d/probe", "pyconsul ALL=NOPASSWD: /usr/bin/touch\n")
    host.run("touch /{home,tmp}/visible; install -d -o pyconsul /srv/probes")
    host.run(*systemd("Start the agent"))
    host.run(ADMIN + "eventually 'pyconsul kv put app/value kept'")
    return host


def test_checks_handlers_and_remote_commands_are_not_confined(host):
    host.run(f"""{ADMIN}
        pyconsul acl policy update -name=agents -rules='
            node_prefix "" {{ policy = "write" }}
            key_prefix "_rexec/" {{ policy = "write" }}'
        eventually 'pyconsul exec sh /etc/probe exec'
        eventually 'sudo -u nobody cat /srv/probes/{{check,watch,exec}}'
    """)


def test_the_local_agent_needs_no_credentials(host):
    output = host.run(maintenance("Administer the local agent")[0])
    assert output.count("Node: s1 at 127.0.0.1:8500\n") == 3
    assert "pass -config-dir=/etc/pyconsul" in host.run("fails pyconsul reload")


def test_the_template_units_run_their_tools(host):
    host.write(
        "/etc/envconsul/nobody.hcl",
        'prefix { path = "shared" } exec { command = "env > seen; exec sleep 900" }',
    )
    host.write(
        "/etc/pyconsul-watch/app.hcl",
        'watches = [{ type = "key", key = "app/value", handler = "exit 3" }]',
    )
    host.run(SOURCE_CLUSTER % "kept")
    host.run("cp shops/keep/management.token replicate.token")
    host.run(*systemd("Run a tool from a template unit"))
    host.run("""
        cp /etc/pyconsul-replicate/app.env /etc/envconsul/nobody.env
        cp /etc/pyconsul-replicate/app.env /etc/pyconsul-watch/
        systemctl enable --now envconsul@nobody pyconsul-watch@app
        eventually 'grep -x value=kept /var/lib/envconsul/nobody/seen'
        eventually 'journalctl -u pyconsul-watch@app -p err | grep "executing handler"'
        systemctl stop envconsul@nobody pyconsul-{watch,replicate}@app
        systemctl --failed --no-legend | fails grep .
        systemctl stop source
    """)


def test_the_data_stays_until_it_is_moved(host):
    read = ADMIN + "eventually 'pyconsul kv get app/value'"
    host.write("/etc/pyconsul/storage.hcl", 'data_dir = "/srv/pyconsul"')
    assert host.run("systemctl restart pyconsul\n" + read) == "kept\n"
    host.run(*hardware("Move the data to another disk"))
    assert host.run(read) == "kept\n"
    host.run("[ ! -e /var/lib/pyconsul/node-id ]")


@soak_only()
def test_a_moved_agent_does_not_start_empty_without_its_setting(host):
    host.run("""
        mv /etc/pyconsul/storage.hcl .
        fails systemctl restart pyconsul
        [ ! -e /var/lib/pyconsul/node-id ]
        mv storage.hcl /etc/pyconsul/
        systemctl start pyconsul
    """)


@soak_only()
def test_an_edited_configuration_gets_a_remedy(host):
    host.run("""
        reload='pyconsul reload -config-dir=/etc/pyconsul'
        echo 'ports {' > /etc/pyconsul/z.hcl
        $reload 2>&1 | grep 'pass -token-file'
        echo 'ports { http = 8555 }' > /etc/pyconsul/z.hcl
        $reload 2>&1 | grep 'also pass -http-addr'
        $reload -http-addr=127.0.0.1:8500
        rm /etc/pyconsul/z.hcl
    """)


def test_journal_entries_have_priorities(host):
    warnings = host.run("journalctl -u pyconsul -p warning -o cat")
    assert 'data_dir "/srv/pyconsul" is not used' in warnings
    assert "[INFO]" not in warnings
    assert "<4>" not in warnings
    assert "ConfigurationDirectory" not in warnings


@soak_only()
def test_the_sandbox_can_be_added_and_removed(host):
    add, remove = systemd("The strict sandbox")
    probe = f"{ADMIN}eventually 'pyconsul exec touch /srv/probes/new | grep \"%s\"'"
    host.run(add + probe % "Read-only file system")
    host.run(remove + probe % "exit code 0")


@soak_only()
def test_a_remote_command_survives_a_restart_of_its_agent(host):
    host.run(f"""{ADMIN}
        cd /srv/probes
        wait='until [ -e restarted ]; do sleep 1; done'
        pyconsul exec -wait=60s "cd $PWD; touch began; $wait; touch ended" &
        eventually 'ls began'
        systemctl restart pyconsul
        touch restarted
        eventually 'ls ended'
    """)


@soak_only()
def test_doctor_reports_a_crash_loop_until_an_orderly_restart(host):
    host.run(f"""{ADMIN}
        status() {{ pyconsul doctor -format=json | jq '.Checks["crash-loop"].Status'; }}
        for count in 1 2 3; do
            systemctl kill --kill-whom=main -s KILL pyconsul
            eventually 'systemctl show -P NRestarts pyconsul | grep -x $count'
            eventually 'systemctl is-active pyconsul'
        done
        eventually 'status | grep warning'
        systemctl restart pyconsul
        eventually 'status | grep -w ok'
    """)


@soak_only()
def test_all_units_keep_retrying_until_the_host_has_its_address(host):
    host.cut_power()
    host.boot(has_address=False)
    host.run(f"""
        eventually '[ $(systemctl show -P NRestarts pyconsul) -gt 6 ]'
        journalctl -u pyconsul -p err | grep '==> Error starting agent'
        ip address add 10.0.0.1/24 dev eth0
        {SOURCE_CLUSTER % "new"}
        eventually 'grep -x value=new /var/lib/envconsul/nobody/seen'
        eventually 'systemctl is-active pyconsul-watch@app'
        systemctl stop source
    """)


def test_removing_the_package_stops_and_disables_all_units(host):
    host.run("""
        systemctl start pyconsul-watch@app
        dpkg --remove pyconsul
        systemctl --state=running | fails grep consul
        ls /etc/systemd/system/multi-user.target.wants | fails grep consul
        [ -d /srv/pyconsul/raft ]
    """)
