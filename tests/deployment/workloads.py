"""The tools and applications that run on the agents, each with its own token."""

import json
import shlex
import sys
from pathlib import Path

from manual_policies import policy

from deployment import manual, probes, templates
from deployment.manual import printed, rule
from deployment.world import CLIENTS, LOCKS, REPLICATORS, SHOPS, WEB

APPS = Path(__file__).with_name("apps")
REPLICATE = [
    *printed("pyconsul-replicate -prefix app@dc1:backup/app", {"dc1": "shops"}),
    "-prefix=deploy@shops:backup/deploy",
]


def app(name, *arguments):
    return [sys.executable, "-S", str(APPS / f"{name}.py"), *arguments]


def write_script(d, path, words, prefix="exec "):
    d.write(path, f"#!/bin/sh\n{prefix}{shlex.join(words)}\n", 0o700)


def start(d):
    d.admin(printed("pyconsul kv history -enable config/"))
    for name in ("a", "b", *(f"setting{n}" for n in range(20))):
        d.put(f"app/{name}", "0")
    d.put("config/web/MODE", "fast")
    d.put("config/web/VERSION", "good-0")
    d.model.versions = {"good-0"}
    d.create_token("doctor", manual.doctor_policy())
    d.create_token("exec", policy("docs/how-to/use/exec.md", 'event "_rexec"'))
    d.create_token("pipeline", policy("docs/how-to/tools/rollouts.md", '"rollouts/"'))
    for component in (_web, _worker, _haproxy, _watches, _locks, _shops, _replicators):
        component(d)


def start_traffic(d):
    """Send requests to HAProxy. A reload can reset one, so each gets three tries."""

    def request():
        if all(probes.get(d.ip("haproxy"), 8080, "/")[0] != 200 for _ in range(3)):
            d.period.failed_requests.append(d.period.steps)

    d.repeat(0.2, request)


def _start(d, name, agent, rules, words):
    token = d.create_token(name, rules)
    node = d.nodes[agent]
    d.wait(name, lambda: node.request("GET", "/v1/acl/token/self", token=token))
    d.add_process(name, words, agent).start()


def _web(d):
    for name, agent in zip(WEB, (*CLIENTS, "client-2"), strict=True):
        config = f"""
        prefix {{ path = "config/web" }}
        cache = "cache.json"
        rollout {{
          lock   = "rollouts/web"
          host   = "{name}"
          limit  = "10%"
          canary = "{d.timing("1s", "10s")}"
          {d.timing('healthy { timeout = "20s", stable = "1s" }')}
        }}
        register {{
          name    = "web"
          id      = "{name}"
          address = "{d.ip(name)}"
          port    = 8080
          check {{ http = "http://{d.ip(name)}:8080/health" }}
          {d.timing('drain = "2s"')}
        }}
        """
        d.write(f"{name}/web.hcl", config)
        rules = policy("docs/how-to/tools/rollouts.md", 'service "web"')
        # A broken release exits as quickly as a compiled program would.
        check = 'test -f "$DEPLOYMENT/crashing/$VERSION" && exit 1\nexec '
        write_script(d, f"{name}/start.sh", app("server"), prefix=check)
        words = ["envconsul", "-config=web.hcl", "-required=VERSION", "./start.sh"]
        _start(d, name, agent, rules, words)


def _worker(d):
    write_script(d, "worker/start.sh", app("server"))
    words = [*printed("envconsul -prefix app"), "-max-stale=1h"]
    words += [f"-http-addr={d.ip('worker')}:8800", "-exec-kill-signal=SIGTERM"]
    rules = policy("docs/how-to/tools/envconsul.md")
    _start(d, "worker", "client-1", rules, [*words, "./start.sh"])


def _haproxy(d):
    templates.write(d, "plain")
    config = {
        "status_addr": f"{d.ip('haproxy')}:8800",
        "wait": "1s:2s",
        "template": {
            "source": "haproxy.cfg.j2",
            "destination": "haproxy.cfg",
            "check": "haproxy -c -f {{path}}",
        },
        "exec": {
            "command": ["haproxy", "-W", "-db", "-f", "haproxy.cfg"],
            "reload_signal": "SIGUSR2",
        },
    }
    d.write("haproxy/template.json", json.dumps(config))
    words = ["pyconsul-template", "-config=template.json"]
    _start(d, "haproxy", "client-1", manual.template_policy(), words)


def _watches(d):
    write_script(d, "event-watch/deploy", app("handler", "events"))
    words = printed(
        "pyconsul watch -type=event -name=deploy -skip-first "
        "-state-file=/var/lib/deploy/seen ./deploy",
        {"/var/lib/deploy/": ""},
    )
    _start(d, "event-watch", "client-2", rule("event", "deploy", "read"), words)
    d.wait("the event watch", (d.root / "event-watch/seen").exists)

    write_script(d, "service-watch/reload.sh", app("handler", "instances"))
    words = printed("pyconsul watch -type=service -service=web ./reload.sh")
    _start(d, "service-watch", "client-1", policy("docs/how-to/use/watches.md"), words)

    watch = {"type": "keyprefix", "prefix": "app/", "args": app("handler", "keys")}
    d.write("key-watch/watches.json", json.dumps({"watches": [watch]}))
    words = printed(
        "pyconsul watch -file /etc/watches.hcl", {"/etc/watches.hcl": "watches.json"}
    )
    _start(d, "key-watch", "client-2", rule("key_prefix", "app/", "read"), words)


def _locks(d):
    for name, agent in zip(LOCKS, CLIENTS, strict=True):
        write_script(d, f"{name}/backup.sh", app("job"))
        words = printed("pyconsul lock jobs/backup ./backup.sh")
        _start(d, name, agent, manual.lock_policy("jobs/backup/"), words)


def _shops(d):
    rules = rule("key_prefix", "app/", "read") + manual.lock_policy("scheduler/")
    for name, agent in zip(SHOPS, CLIENTS, strict=True):
        _start(d, name, agent, rules, ["python", APPS / "shop.py"])


def _replicators(d):
    for name in REPLICATORS:
        words = [*REPLICATE, "-leader-key=service/replicator/leader"]
        words += [f"-status-addr={d.ip(name)}:8800"]
        words += d.timing(["-reconcile-interval=5s"], [])
        _start(d, name, "london", manual.replicator_policy(), words)
