"""After a quiet period, everything that no present fault impairs matches the model."""

from deployment import probes
from deployment.registry import eventually
from deployment.world import CLIENTS, LOCKS, REPLICATORS, SHOPS, WEB


def differences(subject, actual, expected):
    keys = sorted(
        key for key in {*actual, *expected} if actual.get(key) != expected.get(key)
    )
    for key in keys[:3]:
        yield f"{subject} has {key}={actual.get(key)}, not {expected.get(key)}"


def haproxy_differences(d):
    hidden = "canary-1" if "canary" in d.faults else None
    instances = [one for one in d.model.instances.items() if one[0] != hidden]
    expected = {"api": sorted(f"{d.ip(name)}:{port}" for name, port in instances)}
    if not d.is_impaired(*WEB):
        healthy = [name for name in WEB if probes.environment(d, name)]
        expected["web"] = sorted(f"{d.ip(name)}:8080" for name in healthy)
    actual = {backend: probes.haproxy_servers(d, backend) for backend in expected}
    return list(differences("HAProxy", actual, expected))


def worker_differences(d):
    variables = probes.environment(d, "worker")
    actual = {name: value for name, value in variables.items() if name.islower()}
    return list(differences("worker", actual, d.model.below("app/")))


def healthy_hosts(d):
    """Return the ``web`` hosts that have no reason of their own to fail."""
    if "release" in d.faults:
        return []
    return [name for name in WEB if f"disk of {name}" not in d.faults]


@eventually
def membership(d):
    if d.is_impaired(*d.nodes):
        return
    peers = d.api("GET", "operator/raft/configuration")["Servers"]
    voters = {peer["Node"]: peer["Voter"] for peer in peers}
    yield from differences("Raft", voters, {n.name: True for n in d.cluster.servers})
    for node in d.cluster.agents:
        members = node.request("GET", "/v1/agent/members")
        alive = {member["Name"]: "alive" for member in members if member["Status"] == 1}
        yield from differences(
            node.name, alive, {n.name: "alive" for n in d.cluster.agents}
        )


@eventually
def stored_keys(d):
    if "quorum" not in d.faults:
        entries = probes.stored(d, d.leader).items()
        ours = {
            key: e
            for key, e in entries
            if key.startswith(("app/", "config/", "deploy/"))
        }
        yield from differences("the leader", probes.values(ours), d.model.keys)


@eventually
def haproxy_servers(d):
    if not d.is_impaired("haproxy"):
        yield from haproxy_differences(d)


@eventually
def applications_run(d):
    """A cache or a stale read lets an application start even without a quorum."""
    for name in (*healthy_hosts(d), "worker"):
        needs = {name, d.processes[name].agent, f"token of {name}"}
        is_excused = needs & {*d.faults} or {"quorum", "client-1"} <= d.period.disturbed
        if not (d.faults and is_excused) and not probes.environment(d, name):
            yield f"{name} does not serve requests"


@eventually
def worker_environment(d):
    if not d.is_impaired("worker"):
        yield from worker_differences(d)


@eventually
def web_versions(d):
    if not d.is_impaired(*WEB):
        running = {n: probes.environment(d, n).get("VERSION") for n in healthy_hosts(d)}
        if not d.model.versions.issuperset(running.values()):
            yield f"the hosts run {running}, not {sorted(d.model.versions)}"


@eventually
def replica(d):
    if "link" not in d.faults and not d.is_impaired(*REPLICATORS):
        expected = d.model.protected | d.model.replicated
        yield from differences(
            "the replica", probes.values(probes.replica(d)), expected
        )


@eventually
def watched_data(d):
    expected = {f"app/{key}": value for key, value in d.model.below("app/").items()}
    for name in ("key-watch", "client-1", *SHOPS):
        if not d.is_impaired(name):
            *_, last = {}, *probes.recorded(d, name, "keys")
            yield from differences(name, last, expected)
    if not d.is_impaired("service-watch", *WEB) and len(healthy_hosts(d)) == len(WEB):
        *_, last = [], *probes.recorded(d, "service-watch", "instances")
        if last != list(WEB):
            yield f"service-watch has the instances {last}"


@eventually
def events_arrive(d):
    """Gossip does not promise an event to an agent that was interrupted."""
    for name in ("event-watch", "client-1"):
        if not d.is_impaired(name) and not d.was_impaired(d.processes[name].agent):
            handled = probes.recorded(d, name, "event")
            if lost := [event for event in d.period.events if event not in handled]:
                yield f"{name} has not handled {lost}"


@eventually
def locks_are_held(d):
    for group in (LOCKS, SHOPS):
        has_contender = not all(d.is_impaired(name) for name in group)
        if has_contender and not probes.applications(d).keys() & group:
            yield f"neither {' nor '.join(group)} holds the lock"


@eventually
def commands_finish(d):
    for job, caller in d.period.commands.items():
        if caller.poll() is None and not d.is_impaired(*CLIENTS):
            yield f"pyconsul exec still waits for {job}"
        for name in () if d.was_impaired(*CLIENTS) else CLIENTS:
            if (count := probes.recorded(d, name, "finished").count(job)) != 1:
                yield f"{name} has finished {job} {count} times"
