"""``pyconsul restart`` keeps its three guarantees in generated histories.

1. No DNS query and no HTTP request fails.
2. The cluster sees no change.
3. If the new program or configuration cannot start, the old one keeps serving.
"""

import base64
import itertools
import signal
import socket
import time
from random import Random

import polling
import psutil
import pytest
from restart_site import BROKEN_PROGRAMS, BROKEN_SETTINGS, Site, Users, finish
from scale import scaled

pytestmark = pytest.mark.timeout(600)
BRIDGE_SERVES = "Serving until the main process has loaded"


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    try:
        site.start()
        yield site
    finally:
        site.cluster.close()
        print(site.client.tail(6000))


class History:
    """Restarts, each with something else that happens at a random moment of it."""

    def __init__(self, site, seed):
        self.site, self.random = site, Random(seed)
        self.version, self.numbers = "1.0.0", itertools.count(1)
        self.values, self.events = [None], []

    def upgrade(self, *others):
        site, new = self.site, f"1.0.{next(self.numbers)}"
        site.install(new)
        assert self._restart(others) == (
            0,
            f"Agent restarted: {self.version} -> {new}\n",
        )
        self.version = new

    def break_program(self, reason, *others):
        self.site.install("6.6.6", BROKEN_PROGRAMS[reason])
        self._fail(reason, others)
        self.site.install(self.version)

    def break_settings(self, reason, *others):
        self.site.configure("broken", BROKEN_SETTINGS[reason])
        self._fail(reason, [one for one in others if one != self.reload])
        self.site.configure("broken", {})

    def _fail(self, reason, others):
        status, output = self._restart(others)
        assert (status, reason in output) == (1, True), output

    def _restart(self, others):
        start = len(self.site.client.output())
        command = self.site.command("restart")
        self.site.await_log("Restarting in place", start)
        checks = []
        for other in others:
            # The log's progress adapts the moment to the speed of the machine.
            if self.random.random() < 0.7:
                polling.until(
                    lambda: (
                        BRIDGE_SERVES in self.site.client.output()[start:]
                        or command.poll() is not None
                    ),
                    pause=0.005,
                )
            time.sleep(self.random.random() / 5)
            checks.append(other())
        result = finish(command)
        for check in checks:
            check()
        return result

    # Each of these returns the function that checks its effect after the restart.

    def change_key(self):
        self.values.append(value := f"{next(self.numbers)}")
        self.site.server.put("/v1/kv/watched", value.encode())
        return lambda: polling.until(lambda: self._values()[-1] == value)

    def fire_event(self):
        self.events.append(self.site.server.put("/v1/event/fire/deploy")["ID"])
        return lambda: polling.until(lambda: self.events[-1] in self._events())

    def reload(self):
        client, value = self.site.client, f"{next(self.numbers)}"
        self.site.configure("meta", {"node_meta": {"reload": value}})
        if self.random.random() < 0.5:
            client.signal(signal.SIGHUP)
        else:
            client.put("/v1/agent/reload")
        return lambda: client.eventually(
            "/v1/agent/self", lambda own: own["Meta"].get("reload") == value
        )

    def run_job(self):
        script = "for n in $(seq 15); do echo line$n; sleep 0.1; done; exit 7"
        words = ("exec", "-node=c1", "-batch=1", "-wait=10s", "-format=grouped", script)
        job = self.site.command(*words, on=self.site.server)

        def check():
            output = finish(job)[1]
            lines = [word for word in output.split() if word.startswith("line")]
            assert lines == [f"line{n}" for n in range(1, 16)], output
            assert "exit code 7" in output

        return check

    def _values(self):
        rows = self.site.handled("keys")
        return [row and base64.b64decode(row["Value"]).decode() for row in rows]

    def _events(self):
        return [event["ID"] for batch in self.site.handled("events") for event in batch]

    def check(self):
        site = self.site
        assert (self._values(), self._events()) == (self.values, self.events)
        assert site.handled("events").count([]) == 1
        tags = site.client.get("/v1/agent/self")["Member"]["Tags"]
        assert self.version in tags.values()
        assert int((site.folder / "pid").read_text()) == site.client.process.pid
        polling.until(lambda: not _bridges_and_zombies(site))


def _bridges_and_zombies(site):
    found = []
    for child in psutil.Process(site.client.process.pid).children():
        try:
            if "agent" in child.cmdline() or child.status() == psutil.STATUS_ZOMBIE:
                found.append(child)
        except psutil.Error:
            found.append(child)
    return found


@pytest.mark.parametrize("seed", range(scaled(3, 30, quick=1)))
def test_restarts_fail_no_request_and_change_nothing(site, seed):
    history = History(site, seed)
    random = history.random
    others = [history.change_key, history.fire_event, history.reload, history.run_job]
    failures = [
        *((history.break_program, reason) for reason in BROKEN_PROGRAMS),
        *((history.break_settings, reason) for reason in BROKEN_SETTINGS),
    ]
    steps = random.sample(failures, scaled(len(failures), len(failures), quick=3))
    steps += [(history.upgrade,)] * scaled(4, 10, quick=2)
    random.shuffle(steps)
    with site.holding_a_lock(), Users(site) as users:
        before = site.cluster_view()
        for step, *arguments in steps:
            step(*arguments, *random.sample(others, random.randint(2, 4)))
            history.check()
            assert users.failures == []
            assert site.cluster_view() == before
    assert (users.failures, users.served.keys()) == ([], users.names)
    assert users.written <= {*site.server.get("/v1/kv/written/?keys")}
    assert "EventMemberFailed" not in site.server.output()


def test_an_exec_job_can_restart_its_own_agent(site):
    """It uses a token that only the agent's memory has, also after a reload."""
    site.install("2.0.0")
    site.configure("reloads", {"auto_reload_config": True})
    site.client.put("/v1/agent/token/agent_recovery", {"Token": "unsaved"})
    own = f"{site.folder}/pyconsul restart -http-addr={site.address}:8500"
    command = f"CONSUL_HTTP_TOKEN=$(cat {site.folder}/token) {own}"
    (site.folder / "token").write_text("unsaved")
    status, output = finish(site.command("exec", "-node=c1", "-batch=1", command))
    assert (status, "Agent restarted: 1.0.0 -> 2.0.0" in output) == (0, True), output
    assert finish(site.command("restart", "-token=unsaved"))[0] == 0


@pytest.mark.parametrize(
    ("moment", "how"),
    [
        ("Restarting in place", "signal"),
        (BRIDGE_SERVES, "signal"),
        (BRIDGE_SERVES, "leave"),
    ],
)
def test_a_stop_during_a_restart_leaves_the_cluster(site, moment, how):
    client = site.client
    command = site.command("restart")
    site.await_log(moment)
    if how == "signal":
        client.signal(signal.SIGTERM)
    else:
        client.put("/v1/agent/leave")
    assert client.process.wait(60) == 0
    command.kill()
    finish(command)
    # A lookup of "c1" would also find a node whose random ID starts with it.
    site.server.eventually(
        "/v1/catalog/nodes", lambda nodes: "c1" not in [one["Node"] for one in nodes]
    )
    polling.until(lambda: not _is_open(site.address, 8500))
    assert not (site.folder / "pid").exists()


def test_the_bridge_serves_until_the_main_process_can_start(site):
    """The configuration breaks after the bridge has read it."""
    broken = site.folder / "config/broken.json"
    once = site.folder / "once"
    fault = f"""
if not is_bridge and not os.path.exists("{once}"):
    open("{once}", "w").close()
    open("{broken}", "w").write("{{")
"""
    site.install("2.0.0", fault)
    before = site.cluster_view()
    with Users(site) as users:
        status, output = site.restart()
        assert (status, "broken.json" in output) == (1, True), output
        assert "already in progress" in site.restart()[1]
        broken.unlink()
        site.client.eventually(
            "/v1/agent/restart", lambda restart: restart["Status"] == "complete"
        )
    assert (users.failures, site.cluster_view()) == ([], before)

    once.unlink()
    assert site.restart()[0] == 1
    site.client.kill()
    polling.until(lambda: not _is_open(site.address, 8500))


def test_the_main_process_starts_alone_if_the_bridge_is_killed(site):
    kill = "os.kill(int(os.environ['PYCONSUL_HANDOVER'].split(',')[2]), 9)"
    fault = f"if not is_bridge and 'PYCONSUL_HANDOVER' in os.environ: {kill}"
    site.install("2.0.0", fault)
    status, output = site.restart()
    assert (status, "see its log" in output) == (1, True), output
    site.client.eventually("/v1/agent/restart", lambda one: one["Status"] == "none")


def test_a_slow_request_delays_a_restart_that_moves_the_port(site):
    site.configure("moved", {"ports": {"http": 8510}})
    token = site.client.management_token
    with socket.create_connection((site.address, 8500), 30) as upload:
        head = f"PUT /v1/kv/slow HTTP/1.1\r\nHost: a\r\nX-Consul-Token: {token}\r\n"
        upload.sendall(f"{head}Content-Length: 2\r\n\r\na".encode())
        command = site.command("restart")
        site.await_log("Restart is waiting")
        assert site.client.get("/v1/agent/restart")["Status"] == "running"
        upload.sendall(b"b")
        assert upload.recv(4096).startswith(b"HTTP/1.1 200")
        assert finish(command) == (0, "Agent restarted: 1.0.0 -> 1.0.0\n")
        assert upload.recv(4096) == b""
    assert [_is_open(site.address, port) for port in (8500, 8510)] == [False, True]

    status, output = finish(site.command("restart", on=site.server))
    assert (status, "only client agents restart in place" in output) == (1, True)


def test_a_development_agent_refuses(agents):
    done = agents("-dev").run("restart")
    assert (done.returncode, "would lose its data" in done.stderr) == (1, True)


def _is_open(address, port):
    with socket.socket() as probe:
        return probe.connect_ex((address, port)) == 0
