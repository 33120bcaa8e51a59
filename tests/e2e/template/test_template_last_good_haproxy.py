"""Generated histories of two files of one HAProxy, which need each other."""

import contextlib
import os
import signal
import time
from random import Random

import pytest
from foreign import showing
from haproxy_process import GLOBAL, HAPROXY, RunningHaproxy
from running_agent import free_port
from scale import sampled, scaled
from template_process import run, until, write

pytestmark = [
    pytest.mark.interop,
    pytest.mark.open_agent,
    pytest.mark.skipif(not HAPROXY, reason="haproxy is not installed"),
]
EACH = "{% for s in services() if 'public' in s.tags %}"
FRONT = f"""{GLOBAL}defaults
  mode http
  balance roundrobin
  timeout server {{{{ key('timeout', '1s') }}}}
frontend f
  bind "$SOCKET.front"
{EACH}
  use_backend {{{{ s.name }}}} if {{ path /{{{{ s.name }}}} }}
{{% endfor %}}
"""
BACK = f"""{EACH}
backend {{{{ s.name }}}}
{{% for i in service(s.name) %}}
  server {{{{ i.id }}}} 127.0.0.1:{{{{ i.port }}}} weight {{{{ i.meta.weight }}}}
{{% endfor %}}
{{% endfor %}}
"""
RELOAD = f"{HAPROXY} -D -q -f front -f back -p pid -sf $(cat pid)"
HEALTHY = {"healthy": {"service": "lb", "stable": "100ms"}}


class History:
    def __init__(self, agent, seed):
        self.agent, self.random = agent, Random(seed)
        self.weights, self.port = {}, free_port()

    def register(self, service, number, weight):
        id = f"{service}{number}"
        instance = {"ID": id, "Name": service, "Port": self.port, "Tags": ["public"]}
        instance["Meta"] = {"weight": weight}
        self.agent.put("/v1/agent/service/register", instance)
        self.weights[service, number] = weight

    def leave(self, service):
        for name, number in [each for each in self.weights if each[0] == service]:
            self.agent.put(f"/v1/agent/service/deregister/{name}{number}", b"")
            del self.weights[name, number]

    def play(self):
        """A service leaves and another arrives during a typo, among other changes."""
        for step in (
            lambda: self.agent.put("/v1/kv/timeout", b"soon"),
            lambda: self.leave("wiki"),
            lambda: self.register("blog", 1, "1"),
        ):
            step()
            time.sleep(self.random.choice([0.3, 1]))
            weight = self.random.choice(["2", "3", "heavy"])
            self.register("shop", self.random.randint(1, 3), weight)
            time.sleep(self.random.choice([0, 0.3]))
        for (service, number), weight in [*self.weights.items()]:
            if weight == "heavy":
                self.register(service, number, "4")
        self.agent.put("/v1/kv/timeout", b"2s")

    def servers(self):
        return {f"{s}/{s}{n}": weight for (s, n), weight in self.weights.items()}


@pytest.mark.parametrize("seed", range(scaled(2, 20, quick=1)))
@pytest.mark.parametrize(
    ("keep", "more"),
    sampled([(k, m) for k in (True, "together") for m in ({}, HEALTHY)], 0, 3),
)
def test_haproxy_is_current_after_a_correction(
    agent, start, tmp_path, keep, more, seed
):
    history, admin = History(agent, seed), str(tmp_path / "admin")
    agent.put("/v1/agent/service/register", {"Name": "lb"})
    for name in "shop", "wiki":
        history.register(name, 1, "1")
    texts = {"front": FRONT, "back": BACK}
    plain = [{"contents": text, "destination": name} for name, text in texts.items()]
    common = {"command": RELOAD, "on_command_error": "rollback", "keep_last_good": keep}
    common |= {"notify": f"haproxy-socket:{admin}", **more}
    status = f"127.0.0.1:{free_port()}"
    config = write(tmp_path, *(each | common for each in plain), status_addr=status)
    haproxy = RunningHaproxy(admin)

    def is_current():
        rows = haproxy.table("show servers state")
        running = {
            f"{row['be_name']}/{row['srv_name']}": row["srv_uweight"]
            for row in rows
            if row["srv_admin_state"] == "0"
        }
        is_applied = running == history.servers()
        return is_applied and run(tmp_path, "status", config).returncode == 0

    (tmp_path / "pid").write_text("")
    tool = start(config, SOCKET=admin)
    try:
        with showing(tool.log):
            until("HAProxy has started", is_current)
            history.play()
            front = tmp_path / "front"
            until("the correction", lambda: "server 2s" in front.read_text(), 90)
            until("HAProxy is current", is_current, 90)
    finally:
        tool.end()
        with contextlib.suppress(ValueError, ProcessLookupError):
            os.kill(int((tmp_path / "pid").read_text()), signal.SIGTERM)
    kept = {name: (tmp_path / name).read_text() for name in texts}
    assert start(write(tmp_path, *plain), "-once").process.wait(60) == 0
    assert kept == {name: (tmp_path / name).read_text() for name in texts}
