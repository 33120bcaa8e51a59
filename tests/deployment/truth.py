"""No report shows success during a lasting failure, or an alarm when all is well."""

import json
import re

from deployment import convergence, probes
from deployment.manual import printed
from deployment.registry import always, eventually
from deployment.workloads import REPLICATE
from deployment.world import CLIENTS, REPLICATORS, WEB


def _compare(d, alarm, failure, text):
    """Judge a report. During a fault without effects, either answer is right."""
    if failure and not alarm:
        yield f"it reports success, although {failure[0]}: {text}"
    if alarm and not failure and not d.faults:
        yield f"it raises an alarm on a healthy deployment: {text}"


def _can_know(d, name):
    """A blocking query to a frozen agent looks like one whose data has not changed."""
    return name not in d.faults and not d.is_impaired(*d.nodes)


def run_rollout_status(d):
    words = printed("pyconsul rollout status rollouts/web")
    return d.run(words, d.environ("pipeline", d.leader.name))


@eventually
def doctor(d):
    agents = d.cluster.agents
    failure = [f"{node.name} is down" for node in agents if not node.running]
    failure += [
        f"{node.name} has an invalid certificate"
        for node in d.cluster.servers
        if node.running and not probes.has_valid_certificate(d, node)
    ]
    if d.model.is_halted and not d.faults:
        failure.append("the rollout has halted")
    # Suspicions are reported for ten minutes, and the limits include the host's disk.
    words = [*printed("pyconsul doctor -skip=backup"), "-skip=suspicion,limits"]
    if any(node.log.count("Started pyconsul") > 3 for node in agents):
        words.append("-skip=crash-loop")  # The faults can have killed one repeatedly.
    if sum(node.log.count("raft: elected") for node in d.cluster.servers) > 4:
        words.append("-skip=elections")  # The faults have caused frequent elections.
    agent = [node for node in agents if node.running][-1]
    result = d.run([*words, "-format=json"], d.environ("doctor", agent.name))
    checks = json.loads(result.stdout or "{}").get("Checks", {}).values()
    findings = [one["Message"] for check in checks for one in check["Findings"] or ()]
    yield from _compare(d, result.returncode, failure, findings or result.stderr)


@eventually
def rollout_status(d):
    if d.is_impaired(*WEB):
        return
    running = probes.applications(d)
    failure = [
        f"{name} does not run the stored version"
        for name in (WEB if "release" in d.faults else convergence.healthy_hosts(d))
        if running.get(name, {}).get("value") != d.model.version
    ]
    result = run_rollout_status(d)
    is_complete = re.match(r".*\bcomplete\b", result.stdout)
    text = result.stdout + result.stderr
    yield from _compare(d, result.returncode or not is_complete, failure, text)
    if d.model.is_halted and not d.faults and result.returncode != 2:
        yield f"it does not report the halt: {text}"


@eventually
def template_status(d):
    if _can_know(d, "haproxy"):
        words = printed(
            "pyconsul-template status -status-addr 127.0.0.1:8800",
            {"127.0.0.1": d.ip("haproxy")},
        )
        result = d.run(words, d.environ("haproxy"))
        failure = result.returncode == 0 and convergence.haproxy_differences(d)
        yield from _compare(d, result.returncode, failure, result.stdout)


@eventually
def envconsul_health(d):
    if _can_know(d, "worker"):
        status, text = probes.get(d.ip("worker"), 8800, "/health")
        if status != 404:  # The previous release lacks this endpoint.
            yield from _compare(
                d, status != 200, convergence.worker_differences(d), text
            )


def _replica_differences(d):
    copies = probes.values(probes.replica(d))
    return list(convergence.differences("the replica", copies, d.model.replicated))


@eventually
def replicator_health(d):
    if not (names := [name for name in REPLICATORS if _can_know(d, name)]):
        return
    responses = [probes.get(d.ip(name), 8800, "/health") for name in names]
    alarm = any(status != 200 for status, _ in responses)
    if failure := _replica_differences(d):
        # /health tolerates five minutes of lag, which the leader's metrics must show.
        for name in (n for n in names if probes.replicator_metric(d, n, "leading")):
            errors = probes.replicator_metric(d, name, "errors_total")
            alarm |= errors > d.period.replication_errors.get(name, 0)
            alarm |= probes.replicator_metric(d, name, "lag_seconds") > 0
            # The previous release shows hidden keys only in a metric.
            alarm |= probes.replicator_metric(d, name, "partly_hidden") > 0
    yield from _compare(d, alarm, failure, responses)


@eventually
def replicator_verify(d):
    if "link" not in d.faults and not d.is_impaired(*d.nodes):
        result = d.run([*REPLICATE, "-verify"], d.environ("replicator-1", "london"))
        text = result.stdout + result.stderr
        yield from _compare(d, result.returncode, _replica_differences(d), text)


@always
def exec_status(d):
    for job, caller in d.period.commands.items():
        if (status := caller.poll()) is None:
            continue
        begun, finished = (
            {name for name in CLIENTS if job in probes.recorded(d, name, kind)}
            for kind in ("begun", "finished")
        )
        if status == 0 and (begun != finished or not finished):
            yield f"the status is 0, although only {sorted(finished)} finished {job}"
        if status != 0 and not d.was_impaired(*CLIENTS):
            yield f"the status is {status}: {(d.root / 'exec' / job).read_text()}"
