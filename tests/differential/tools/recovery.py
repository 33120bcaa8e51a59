"""Once a cause has gone, the running tool reaches the state of a fresh one.

A cause is a generator that breaks something, yields, and then repairs it. It never
signals the tool, and no data changes after the last repair.
"""

import json
import random
import signal

from differential.tools import histories, scenarios
from differential.tools.comparison import Verdict
from differential.tools.histories import History
from differential.tools.run import rule

READERS = ("template", "envconsul", "replicate", "watch")
CAUSES = {}
"""The function and the set-up of each cause, by tool and name."""


def cause(*tools, at_start=False, **setup):
    """Register a cause. With ``at_start``, it can exist before the tool starts."""

    def register(function):
        for tool in tools:
            CAUSES[tool, function.__name__] = function, setup, at_start
        return function

    return register


@cause(*READERS, at_start=True)
def wrong_policy(run):
    run.set_policy(rule("key_prefix", "%NS/other"))
    yield
    run.set_policy(run.rules(run.setup))


@cause(*READERS, at_start=True)
def hidden_key(run):
    run.set_policy(run.rules(run.setup) + rule("key", "%NS/app/a", "deny"))
    run.put("app/a", "hidden")
    yield
    run.set_policy(run.rules(run.setup))


@cause(*READERS, "lock")
def deleted_token(run):
    run.server.request("DELETE", f"/v1/acl/token/{run.token['AccessorID']}")
    yield
    run.issue_token()


@cause(*READERS, "exec", at_start=True, client_agent=True)
def stopped_agent(run):
    run.agent.stop(signal.SIGTERM)
    yield
    run.agent.start()


def _route(run, service):
    run.put("lb/routes/shop", service)
    yield
    run.put("lb/routes/shop", "%NS-web")


@cause("template", at_start=True, backends="from-key")
def mistyped_datacenter(run):
    return _route(run, "%NS-web@cd1")


@cause("template", backends="routes")
def malformed_service_name(run):
    return _route(run, "not a name!")


@cause("template", at_start=True, backends="from-key")
def missing_key(run):
    run.delete("lb/routes/shop")
    yield
    run.put("lb/routes/shop", "%NS-web")


@cause("template", divides=True)
def division_by_zero(run):
    run.put("lb/workers", "0")
    yield
    run.put("lb/workers", "4")


@cause("template", at_start="only", certificate=True)
def check_before_certificate(run):
    run.delete("lb/certificate")
    yield
    run.put("lb/certificate", "certificate")


@cause("template", at_start=True, command="copies")
def failing_command(run):
    run.write("broken", "")
    yield
    (run.directory / "broken").unlink()


@cause("template")
def unwritable_destination(run):
    directory = run.directory / "out/lb"
    directory.mkdir(parents=True, exist_ok=True)
    moved = directory.rename(run.directory / "moved")
    directory.touch()
    yield
    directory.unlink()
    moved.rename(directory)


@cause("replicate")
def locked_copy(run):
    session = run.destination.put("/v1/session/create")["ID"]
    run.edit_copy(f"app/a?acquire={session}", "locked")
    yield
    run.edit_copy(f"app/a?release={session}", "released")


@cause("replicate", option="")
def emptied_source(run):
    keys = run.copies()
    run.wipe()
    yield
    run.load(keys)


@cause("replicate", option="-max-deletes=5")
def too_many_deletes(run):
    """A block may need an operator, but only if the tool names the command."""
    run.delete("app/k?recurse")
    yield
    if run.wait(lambda: "accept-deletes" in run.read("stderr")):
        program, *arguments = run.arguments(run.setup)
        run.launch([program, "accept-deletes", "-yes", *arguments])
        run.tools.pop().wait()


@cause("lock", at_start="only", limit=1)
def abandoned_lock(run):
    session = run.server.put("/v1/session/create", {"LockDelay": "1s"})["ID"]
    run.put(f"lock/.lock?flags={0x2DDCCBC058A50C18}&acquire={session}", "")
    yield
    run.server.put(f"/v1/session/destroy/{session}")


@cause("exec", client_agent=True)
def killed_caller(run):
    run.begin_waiting_job()
    run.stop("SIGKILL")
    yield
    run.end_waiting_job()


SEEDS = range(2 * len(CAUSES))


def generate(seed):
    """Return a history with one cause. The seeds go through all causes in turn."""
    rng = random.Random(seed)
    tool, name = [*CAUSES][seed % len(CAUSES)]
    _, needs, at_start = CAUSES[tool, name]
    while not _is_suitable(setup := scenarios.TOOLS[tool].generate(rng).setup, tool):
        pass
    history = History(setup | needs | {"drain": "quick"})
    keys = [*histories.KEYS, *(f"app/k{number}" for number in range(9)), "app/secret"]
    history.add("load", dict.fromkeys([*keys, "lb/workers", "lb/certificate"], "2"))
    history.add("put", "lb/routes/shop", "%NS-web")
    history.add("register", "web", 1, 8000, "passing")
    # As in Consul, these commands exit if their first request fails.
    can_wait = at_start and tool not in ("watch", "exec")
    is_first = at_start == "only" or (can_wait and seed // len(CAUSES) % 2)
    steps = [("execute", "prints") if tool == "exec" else ("start",), ("break", name)]
    for step in reversed(steps) if is_first else steps:
        history.add(*step)
    if tool in READERS:
        history.change_instances(rng)
        history.add("delete", rng.choice(histories.KEYS))
        history.add("put", "app/a", history.value)
        history.add("register", "web", 2, 8100, "passing")
    history.add("repair", name)
    if tool == "exec":
        history.add("execute", "prints")
    return scenarios.Scenario(f"fault{seed:04}", tool, history.setup, history.steps)


def _is_suitable(setup, tool):
    """Return whether the tool keeps running, and its state follows from the data."""
    return (
        setup.get("schedule", "daemon") == "daemon"
        and setup.get("type") != "event"
        and setup.get("command") != "starts-daemon"
        and not setup.get("backup")
        and setup.get("option") != "-no-delete"
        and setup.get("selection", "node") == "node"
        and (tool != "lock" or "script" in setup)
    )


def check(seed, subject):
    scenario = generate(seed)
    kind = scenarios.TOOLS[scenario.tool]

    def state(seen):
        return {name: seen.get(name) for name in kind.STATE}

    def works(seen):
        """Two tools that are stuck in the same way must not pass."""
        result = seen.get(kind.STATE[-1]) or ()
        has_result = "out/lb/conf" in result if scenario.tool == "template" else result
        return has_result and seen["status"] in ("running", "exit 0")

    with kind(subject, scenario) as run, kind(subject, scenario, "-fresh") as fresh:
        if scenario.tool == "lock":
            fresh.ns += "-fresh"  # Otherwise it would wait for the running tool.
        run.prepare()
        fresh.prepare()
        for step in scenario.steps:
            if step[0] == "break":
                fault = CAUSES[scenario.tool, step[1]][0](run)
            if step[0] not in ("break", "repair"):
                run.perform(step)
                continue
            next(fault, None)
            if run.tools:
                run.settle()
        start = scenario.steps[-1] if scenario.tool == "exec" else ["start"]
        wanted = state(fresh.perform(start, works))
        if not works(wanted):
            return Verdict([scenario.describe(), f"  a fresh tool fails: {wanted}"])
        seen = state(run.settle(lambda seen: state(seen) == wanted))
    problems = [
        f"  {name}: {json.dumps(seen[name])}, but fresh: {json.dumps(wanted[name])}"
        for name in kind.STATE
        if seen[name] != wanted[name]
    ]
    return Verdict(problems and [scenario.describe(), *problems])
