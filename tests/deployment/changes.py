"""Operations that change data, ship versions, fire events and run commands."""

import shlex
import subprocess

from deployment import datacenters, probes, templates
from deployment.manual import printed
from deployment.registry import operation, require
from deployment.workloads import app, write_script
from deployment.world import CLIENTS, REPLICATORS, WEB

KEYS = ("app/a", "app/b", "app/c", "deploy/freeze")
INSTANCES = ("api-1", "api-2", "canary-1")


@operation(*KEYS, weight=8)
def put(d, key):
    d.put(key, str(next(d.numbers)))


@operation(*KEYS)
def put_under_lock(d, key):
    """Edit a key with acquire and release, after which it is an ordinary key."""
    value = str(next(d.numbers))
    session = d.api("PUT", "session/create", {"NodeChecks": []})["ID"]
    d.api("PUT", f"kv/{key}?acquire={session}", value.encode())
    d.put(key, value, f"?release={session}")


@operation(*KEYS, weight=4)
def delete(d, key):
    require("source" not in d.faults)  # The replicator might block this delete too.
    d.delete(key)


@operation(when_settled=True)
def delete_prefix_by_mistake(d):
    before = d.model.replicated
    d.api("DELETE", "kv/app/?recurse")
    for name in d.model.below("app/"):
        del d.model.keys[f"app/{name}"]
    protect_lost_keys(d, before)


@operation(when_settled=True)
def reimport(d):
    """Publish the prefix again without one key, which needs no operator."""
    keys = sorted(f"app/{name}" for name in d.model.below("app/"))
    require(len(keys) > 10)
    delete_prefix_by_mistake(d)
    del d.model.protected[keys[-1]]
    d.period.deleted.add(keys[-1])
    d.faults.pop("source")()


def protect_lost_keys(d, before):
    """Expect the replica to keep what the source has lost, until it is written back."""

    def repair():
        for key, value in list(d.model.protected.items()):
            d.put(key, value)

    def is_blocked():
        return any(
            probes.get(d.ip(name), 8800, "/health")[0] == 503 for name in REPLICATORS
        )

    d.model.protected = {
        key: before[key] for key in before.keys() - d.model.keys.keys()
    }
    d.period.reconfigured.add("worker")
    d.add_fault("source", repair)
    if d.model.protected:
        d.wait("the replicator to report blocked deletes", is_blocked)


@operation(*INSTANCES, weight=5)
def register(d, name):
    """Add an instance with the default service ID, or change its port."""
    service = {"Service": name.split("-")[0], "Port": 9000 + next(d.numbers)}
    d.api(
        "PUT",
        "catalog/register",
        {"Node": name, "Address": d.ip(name), "Service": service},
    )
    d.model.instances[name] = service["Port"]


@operation(*INSTANCES, weight=3)
def deregister(d, name):
    require(name in d.model.instances)
    d.api("PUT", "catalog/deregister", {"Node": name})
    del d.model.instances[name]


@operation("one", "slow", "pair", weight=4)
def fire(d, kind):
    """Fire events, and wait for gossip, which does not order separate broadcasts."""
    leader = d.leader
    for _ in range(2 if kind == "pair" else 1):
        payload = f"{kind}-{next(d.numbers)}"
        event = leader.request("PUT", "/v1/event/fire/deploy", payload.encode())
        d.period.events.append(payload)
    agents = [d.nodes[name] for name in CLIENTS if not d.was_impaired(name)]
    d.wait(
        payload,
        lambda: all(
            event["ID"] in str(a.request("GET", "/v1/event/list")) for a in agents
        ),
    )
    if kind == "slow" and not d.was_impaired("event-watch"):
        d.wait(
            payload, lambda: payload in probes.recorded(d, "event-watch", "handling")
        )


@operation("1", "25", weight=2)
def execute(d, seconds):
    """Start ``pyconsul exec``, which continues during the next operations."""
    require(not d.was_impaired(*d.nodes))
    job = f"job-{next(d.numbers)}"
    # On a busy machine, an agent can stay silent for longer than the default of 2 s.
    words = [
        *printed("pyconsul exec -node='^web-'", {"web": "client"}),
        *d.timing(["-wait=10s"], []),
    ]
    with open(d.root / "exec" / job, "w") as log:
        caller = subprocess.Popen(
            d.programs.command([*words, shlex.join(app("command", job, seconds))]),
            env=d.environ("exec", "client-2"),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
    d.callback(caller.wait)
    d.callback(caller.kill)
    d.period.commands[job] = caller

    def has_begun():
        return all(job in probes.recorded(d, name, "begun") for name in CLIENTS)

    d.wait(job, lambda: has_begun() or caller.poll() is not None)


@operation("good", "good", "crashing", "unhealthy", "incomplete", weight=6)
def ship(d, kind):
    # A failing host cannot judge a change, so another host would also try it.
    is_failing = d.period.disturbed & {"release", *(f"disk of {name}" for name in WEB)}
    require(kind == "good" or not is_failing)
    if kind == "incomplete":
        d.delete("config/web/VERSION")
    else:
        d.put("config/web/VERSION", f"{kind}-{next(d.numbers)}")
    if kind == "good":
        d.model.versions = {d.model.version}
    else:
        for name in WEB:
            started = probes.recorded(d, name, "start", d.period.journal_start)
            started.append(d.period.applications[name]["value"])
            d.model.versions.update(one for one in started if one.startswith("good"))


@operation("crashing", "unhealthy", when_settled=True)
def break_release(d, state):
    """Let the released version fail, as when its database moves, until a fix."""
    require(not d.model.is_halted)
    d.add_fault("release", lambda: ship(d, "good"))
    d.period.reconfigured.update(WEB)
    d.write(f"{state}/{d.model.version}", "")
    d.wait("the outage", lambda: not probes.haproxy_servers(d, "web"))


@operation(when_settled=True, weight=2)
def revert(d):
    require(d.model.is_halted and len(d.model.versions) == 1)
    d.admin([*printed("pyconsul rollout revert"), "rollouts/web"], token="pipeline")
    [d.model.keys["config/web/VERSION"]] = d.model.versions


@operation()
def release_fix(d):
    """Ship a good version without a trial, as during an incident."""
    require(not d.is_impaired(*WEB))
    ship(d, "good")
    d.admin(printed("pyconsul rollout release rollouts/web"), token="pipeline")


@operation(*templates.STYLES)
def edit_template(d, style):
    require("haproxy" not in d.period.disturbed)
    templates.write(d, style)
    d.processes["haproxy"].reload()


@operation(weight=0.5)
def edit_start_script(d):
    """Call the worker without ``exec`` from its next start on."""
    write_script(d, "worker/start.sh", app("server"), prefix="")


@operation(weight=0.5)
def use_default_token(d):
    """Let the agent's watches use its default token instead of their own."""
    require(not d.was_impaired("client-1"))
    datacenters.configure_agent_watches(d)
