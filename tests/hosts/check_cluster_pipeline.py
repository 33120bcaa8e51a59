"""The guide's pipeline deploys, fails, is cancelled, rolls back and repairs."""

import time

import polling
import pytest

from .manual import adapted, code

PAGE, TITLE = "use/deployments.md", "Deploy a version from a pipeline"
REPAIR = "Repair crashed or hanging hosts"
STATE = "/var/lib/envconsul/web"
GOOD = "exec haproxy -f /etc/web.cfg"
# Its restart takes longer than the interval of the check.
CRASHING = """
if [ -e memory-full ]; then sleep 6; rm memory-full; fi
haproxy -f /etc/web.cfg &
until [ -e memory-full ]; do sleep 0.5; done
kill -9 $!
exit 1
"""
CRASHING_PERMANENTLY = f"[ ! -e memory-full ] || exit 1\n{CRASHING}"
HANGING = f"[ ! -e deadlock ] || exec sleep infinity\n{GOOD}"
REGISTER = """
register {
  name = "web"
  id   = "web"
  port = 8080
  check { http = "http://127.0.0.1:8080/" }
}
"""
JOBS = """
    systemd-run --unit=jobs --uid=web sh -c 'while :; do for job in true false; do
        envconsul -config=/etc/envconsul/web.hcl -log-level=info -once \
            sh -c "sleep 3; $job"
    done; done'
"""
# With the ID web-sidecar-proxy, the agent would deregister it together with the child.
SIDECAR = """
service {
  name = "web-sidecar-proxy"
  id   = "proxy"
  kind = "connect-proxy"
  port = 21000
  proxy {
    destination_service_name = "web"
    destination_service_id   = "web"
    local_service_port       = 8080
    upstreams = [{ destination_name = "web", local_bind_port = 9191 }]
  }
  checks = [{ tcp = "127.0.0.1:21000", interval = "10s" }, { alias_service = "web" }]
}
"""


class Pipeline:
    """Runs the guide's step on ``c2``, which therefore is the last host of each run."""

    def __init__(self, dc):
        self._dc, self._runner = dc, dc.hosts["c2"]
        dc.run(*code(PAGE, "Prepare the hosts"))
        agents, policy, token = code("use/exec.md", "ACL policy")
        dc.admin.write("exec-policy.hcl", policy)
        install, self._step = code(PAGE, TITLE)
        dc.run(agents + token + install)
        self._runner.write("exec.token", dc.run("cat exec.token"))

    def install(self, version, program=GOOD):
        for host in self._dc.clients:
            path = f"/opt/web/{version}/run"
            host.write(path, f"#!/bin/sh\necho {version} > started\n{program}\n")
            host.run(f"chmod 755 {path}")

    def start(self, version, settings=""):
        step = adapted(self._step, {"1.4.2": version})
        self._runner.write("step.sh", f"{settings}\n{step}")
        self._runner.run("""
            rm -f step.log
            systemd-run --collect --unit=step --same-dir \
                sh -c 'exec > step.log 2>&1; sh step.sh; echo status $?'
        """)

    def wait_for(self, text):
        log = self._runner.path("/root/step.log")

        def output():
            found = log.read_text() if log.exists() else ""
            return found if text in found or "\nstatus " in found else ""

        found = polling.until(output, text, 600)
        assert text in found, found
        return found

    def finish(self, status):
        print(output := self.wait_for("\nstatus "))
        assert output.endswith(f"status {status}\n"), output
        self._runner.run("eventually '! systemctl is-active step'")
        return output

    def run(self, version, status, settings=""):
        self.start(version, settings)
        return self.finish(status)

    def cancel(self):
        self._runner.run("systemctl stop step")

    def key(self, name):
        return self._dc.run(f"pyconsul kv get deploy/web/{name}").strip()

    def started(self):
        return [host.run(f"cat {STATE}/started").strip() for host in self._dc.clients]


def reboot(dc, host):
    """Return once the boot step has succeeded, and the application responds."""
    dc.run(f"""
        on_host() {{ ssh -o ConnectTimeout=3 root@{host.address} "$@"; }}
        on_host 'touch /run/before-reboot; systemctl reboot' || true
        eventually "on_host '[ ! -e /run/before-reboot ]'"
    """)
    host.run("""
        eventually 'journalctl -b -u deploy-web | grep -q "Deactivated successfully"'
        eventually 'curl -fs 127.0.0.1:8080'
    """)


def first_deployment(dc, pipeline):
    for host in dc.clients:
        command = 'exec { command = ["/opt/web/current/run"] }'
        output = host.run(f"""
            systemctl stop envconsul@web
            sed -i '/^exec /c {command}' /etc/envconsul/web.hcl
            pyconsul wait && deploy-web released
        """)
        assert "No version is released." in output
    passing = "pyconsul watch -type=service -service=web -passingonly=true | jq length"
    dc.run(f"eventually '[ $({passing}) = 0 ]'")
    output = pipeline.run("1.9", 2)
    assert "Version 1.9 is not installed." in output
    assert "Version 1.9 has failed, and is not released." in output
    dc.run("fails pyconsul kv get deploy/web/released")
    pipeline.install("1.9")
    assert "2 node(s): 2 ok" in pipeline.run("1.9", 0)
    assert (pipeline.started(), pipeline.key("released")) == (["1.9"] * 2, "1.9")


def crashing_release(dc, pipeline):
    first = dc.hosts["c1"]
    pipeline.install("1.10", CRASHING)
    pipeline.start("1.10")
    pipeline.wait_for("c2: finished")
    # If a check has hit its restart, the host passes up to ten seconds later.
    dc.hosts["c2"].run("eventually 'curl -fs 127.0.0.1:8080'")
    dc.run("""
        states() {
            pyconsul watch -type=checks -service=web |
                jq -r '.[] | select(.CheckID == "service:web").Status'
        }
        eventually '[ $(states | grep -c passing) = 2 ]'
    """)
    time.sleep(13)  # An earlier failure would look like a disturbed peer.
    first.run(f"touch {STATE}/memory-full")
    assert "c1: it passed at first" in pipeline.finish(2)
    assert (pipeline.started(), pipeline.key("released")) == (["1.10"] * 2, "1.9")
    reboot(dc, first)
    assert pipeline.started() == ["1.9", "1.10"]


def cancelled_and_good_release(dc, pipeline):
    pipeline.install("1.11")
    with dc.procedure(PAGE, TITLE):
        pipeline.start("1.11")
        pipeline.wait_for("c1: finished")
        pipeline.cancel()
        assert (pipeline.key("version"), pipeline.key("released")) == ("1.11", "1.9")
        output = dc.run(f"fails drain {dc.hosts['c2'].address}")
        assert "c2 has the last serving instance of web" in output
        assert "2 node(s): 2 ok" in pipeline.run("1.11", 0)
    assert (pipeline.started(), pipeline.key("released")) == (["1.11"] * 2, "1.11")
    assert "exec:" not in dc.run("pyconsul override list")


def reboot_during_the_health_wait(dc, pipeline):
    pipeline.install("1.12")
    with dc.procedure(PAGE, "Reboots, failures and cancellations"):
        pipeline.start("1.12")
        pipeline.wait_for("c1: finished")
        reboot(dc, dc.hosts["c1"])
        assert "2 node(s): 2 ok" in pipeline.finish(0)
    assert (pipeline.started(), pipeline.key("released")) == (["1.12"] * 2, "1.12")


def rollback(dc, pipeline):
    with dc.procedure(PAGE, "Roll back"):
        assert "Version 1.12 is newer." in pipeline.run("1.9", 2)
        assert (pipeline.started(), pipeline.key("version")) == (["1.12"] * 2, "1.12")
        assert "2 node(s): 2 ok" in pipeline.run("1.9", 0, "export ROLLBACK=1")
    assert (pipeline.started(), pipeline.key("released")) == (["1.9"] * 2, "1.9")


def let_envconsul_register(dc):
    dc.run("""pyconsul acl policy update -name=web -rules='
        key_prefix "web/" { policy = "read" }
        service "web" { policy = "write" }'
    """)
    for host in dc.clients:
        host.write("/etc/pyconsul/web.hcl", SIDECAR)
        host.run("cat >> /etc/envconsul/web.hcl", REGISTER.encode())
        host.run("""
            systemctl reload pyconsul
            systemctl restart envconsul@web
            systemctl restart envoy
        """)
    dc.traffic.settle()


def repair_of_a_crashed_host(dc, pipeline):
    """If the crashed instance disappeared, the run would restart only the survivor."""
    crashed = dc.hosts["c1"]
    pipeline.install("1.13", CRASHING_PERMANENTLY)
    assert "2 node(s): 2 ok" in pipeline.run("1.13", 0)
    crashed.run(f"""
        touch {STATE}/memory-full
        eventually '[ $(systemctl show -P NRestarts envconsul@web) -ge 2 ]'
    """)
    assert "the child exited with status 1" in dc.run("""
        checks() { pyconsul watch -type=checks -service=web; }
        eventually 'checks | grep "exited with"'
    """)
    pipeline.install("1.14")
    with dc.procedure(PAGE, REPAIR, serving=1):
        output = pipeline.run("1.14", 0)
    assert "2 node(s): 2 ok" in output
    assert output.index("c1: healthy") < output.index("c2: finished")
    assert (pipeline.started(), pipeline.key("released")) == (["1.14"] * 2, "1.14")
    assert "exec:" not in dc.run("pyconsul override list")


def jobs_beside_the_application(dc, pipeline):
    """Cron jobs use the application's configuration, on all hosts at once."""
    changes = """pyconsul watch -type=checks -service=web |
        jq -c 'map(select(.CheckID == "service:web") | [.Notes, .ModifyIndex])'"""
    pipeline.install("1.15", HANGING)
    with dc.procedure(PAGE, TITLE, variant="with jobs"):
        before = dc.run(changes)
        assert before.count("Owned by PID") == 2
        for host in dc.clients:
            host.run(JOBS)
        time.sleep(12)
        assert dc.run(changes) == before
        # The jobs must neither cancel a drain nor keep the instance after a restart.
        assert "2 node(s): 2 ok" in pipeline.run("1.15", 0)
        for host in dc.clients:
            log = host.run("systemctl stop jobs; journalctl -u jobs")
            assert log.count("belongs to another tool") > 5, log
    assert pipeline.started() == ["1.15"] * 2


def repair_of_a_hanging_host(dc, pipeline):
    """The operator has restarted the unit in vain, which deregistered the instance."""
    hanging = dc.hosts["c1"]
    with dc.procedure(PAGE, REPAIR, variant="hanging"):
        hanging.run(f"touch {STATE}/deadlock; systemctl restart envconsul@web")
        time.sleep(15)
        pipeline.install("1.16")
        output = pipeline.run("1.16", 0)
    assert "2 node(s): 2 ok" in output
    assert output.index("c1: healthy") < output.index("c2: finished")
    assert (pipeline.started(), pipeline.key("released")) == (["1.16"] * 2, "1.16")

    hanging.run("systemctl stop envconsul@web")
    instances = "pyconsul watch -type=service -service=web | jq length"
    dc.run(f"eventually '[ $({instances}) = 1 ]'")


@pytest.mark.timeout(2400)
def test_the_pipeline_releases_only_versions_that_run(dc):
    dc.is_reusable = False
    pipeline = Pipeline(dc)
    first_deployment(dc, pipeline)
    dc.traffic.settle()
    crashing_release(dc, pipeline)
    cancelled_and_good_release(dc, pipeline)
    reboot_during_the_health_wait(dc, pipeline)
    rollback(dc, pipeline)
    let_envconsul_register(dc)
    repair_of_a_crashed_host(dc, pipeline)
    jobs_beside_the_application(dc, pipeline)
    repair_of_a_hanging_host(dc, pipeline)
