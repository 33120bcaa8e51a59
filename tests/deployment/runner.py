"""Build a deployment, apply a sequence of steps, and let the observers judge it."""

import contextlib
import shlex
import time

from deployment import (  # noqa: F401 (importing registers operations and observers)
    changes,
    convergence,
    datacenters,
    harm,
    maintenance,
    outages,
    probes,
    releases,
    truth,
    workloads,
)
from deployment.manual import printed
from deployment.model import Period
from deployment.registry import (
    ALWAYS,
    EVENTUALLY,
    OPERATIONS,
    NotApplicable,
    Violation,
    operation,
)
from deployment.world import REPLICATORS, WEB, Deployment
from pyconsul_client.errors import ClientError


@contextlib.contextmanager
def deployed(root, settings, programs):
    """Provide a deployment that satisfies all observers."""
    with Deployment(root, settings, programs) as d:
        datacenters.start(d)
        workloads.start(d)
        _wait_for_observers(d)
        _begin_period(d)
        workloads.start_traffic(d)
        yield d


def run(steps, root, settings, seed=None):
    """Run the steps in the directory ``root``, and return those that did not apply."""
    programs = settings.programs
    if "upgrade_agents" in steps:
        programs = releases.programs_of(settings.release)
    begun, skipped, reached = time.monotonic(), [], []
    try:
        with deployed(root, settings, programs) as d:
            for step in (*steps, "settle"):
                print(f"{time.monotonic() - begun:6.1f} s  {step}", flush=True)
                reached.append(step)
                try:
                    _apply(d, step)
                except NotApplicable:
                    print("          (does not apply)")
                    skipped.append(step)
    except BaseException as error:
        options = ["--replay", " ".join(reached)]
        options += ["--default-timings"] if settings.default_timings else []
        if settings.release != releases.PREVIOUS:
            options.append(f"--release={settings.release}")
        if settings.programs != releases.Programs():
            options.append(f"--programs={settings.programs.directory}")
        error.add_note(
            f"Seed: {seed}\nLogs: {root}/*/log\n"
            "To shorten the sequence, add --shorten:\n"
            f"  .venv/bin/python tests/deployment {shlex.join(options)}"
        )
        raise
    return skipped


def _apply(d, step):
    name, *arguments = step.split(":")
    if OPERATIONS[name].when_settled:
        settle(d)
    if name != "settle":
        d.period.steps += 1
    OPERATIONS[name].run(d, *arguments)
    _check_for_harm(d)


@operation(weight=0)
def observe(d):
    """Judge the deployment after a quiet period in which its faults remain."""
    time.sleep(d.timing(12, 45))
    d.period.replication_errors = {
        name: probes.replicator_metric(d, name, "errors_total")
        for name in REPLICATORS
        if name not in d.faults
    }
    _wait_for_observers(d)


@operation(weight=0)
def settle(d):
    """Repair all faults, and judge the deployment after a quiet period."""
    if not d.period.steps:
        return
    # The other repairs need the agents.
    first = {*d.nodes, "quorum", "link", "certificate"}
    for name in sorted(d.faults, key=lambda name: name not in first):
        d.faults.pop(name)()
    time.sleep(d.timing(5, 35))  # Client agents cache tokens for acl.token_ttl.
    _wait_for_observers(d)
    _begin_period(d)


def _wait_for_observers(d):
    """Wait until all observers are satisfied in the same round."""
    begun = time.monotonic()
    unsatisfied = [one for one in EVENTUALLY if one.__module__ == convergence.__name__]
    while True:
        # Reports cost a process each, so a full round waits for the known problems.
        problems = _problems(d, unsatisfied) or _problems(d, EVENTUALLY)
        _check_for_harm(d)
        if not problems:
            return
        elapsed = time.monotonic() - begun
        if elapsed > d.settings.timeout:
            raise Violation(problems | _problems(d, EVENTUALLY))
        if problems.keys() & {"web_versions", "rollout_status"}:
            _resume_interrupted_rollout(d)
        unsatisfied = [one for one in EVENTUALLY if one.__name__ in problems]
        time.sleep(min(1 + elapsed / 10, 5))


def _resume_interrupted_rollout(d):
    """A good change can fail if its host is interrupted, and ``resume`` retries it."""
    if d.model.is_halted or d.is_impaired(*WEB) or not d.was_impaired(*WEB):
        return
    if truth.run_rollout_status(d).returncode == 2:
        print("          (resuming the interrupted rollout)")
        words = [*printed("pyconsul rollout resume"), "rollouts/web"]
        d.run(words, d.environ("pipeline", d.leader.name))


def _check_for_harm(d):
    if problems := _problems(d, ALWAYS):
        raise Violation(problems)


def _problems(d, observers):
    problems = {}
    for observer in observers:
        try:
            found = list(observer(d))
        except (OSError, ClientError) as error:
            found = [f"cannot observe: {error}"]
        if found:
            problems[observer.__name__] = "; ".join(found)
    return problems


def _begin_period(d):
    copies = d.wait("the replica", lambda: probes.replica(d))
    d.period = Period(
        journal_start=len(probes.journal(d)),
        applications=probes.applications(d),
        copies={key: entry["CreateIndex"] for key, entry in copies.items()},
    )
    for process in d.processes.values():
        process.exits.clear()
