"""The rules. Each one judges only what a user or an operator could see."""

import contextlib
import itertools
import re
import threading

from operations import network, users
from operations.day import ALERT_FOR_S, TEMPLATE_STATUS
from operations.host import FRONT

PROPAGATION_S = 10
"""The limit for a change, which the manual calls immediate, to reach every reader."""
DETECTION_S = 45
"""The limit for gossip to declare a host failed, or for the servers to recover."""
RESERVATION_S = 70
"""How long a slot stays reserved: 5 s, the timeout, the drain and ``stable``."""
RELAPSE_S = 4
"""How long a reader may return to an old result, as it can after a stale read."""


# 1. No request fails without an explanation.


def no_request_fails(day):
    for failure in day.users.failures:
        if not day.is_excused(failure.labels, failure.start, failure.end):
            user = re.sub(r" on c\d", "", failure.user)
            text = re.sub(r"[\d.]+:\d+", "ADDRESS", failure.text)
            day.report("requests", f"{user} failed: {text}", failure.end)


def writes_work_again(day):
    since, hosts = day.now(), [host.name for host in day.clients if host.is_intact]

    def have_succeeded():
        successes = day.users.successes.items()
        return all(start > since for host, start in successes if host in hosts)

    if not day.wait(have_succeeded, DETECTION_S):
        day.report("requests", f"writes still fail after {DETECTION_S} s")


def healthy_hosts_outlast_a_partition(day, returned):
    def are_alive():
        others = [h for h in day.hosts.values() if h.is_intact and h is not returned]
        return not any(map(day.has_failed, others))

    day.sleep(2)
    if not day.wait(are_alive, PROPAGATION_S):
        day.report("requests", "a healthy host stays failed after another's partition")
        day.wait(are_alive, 2 * DETECTION_S)


# 2. A command that exits with 0 has done what it says.


def eventually(day, text, condition, seconds=PROPAGATION_S):
    # Waiting again for something that is known to fail would only cost time.
    if not day.has_reported(text) and not day.wait(condition, seconds):
        day.report("effect", text)


def readers_use(day, name, hosts, seconds=PROPAGATION_S):
    """Wait until each reader sends requests to at least one of these hosts."""
    for reader in users.READERS[name]:
        text = f"{reader.__name__} does not use a healthy instance of {name}"
        eventually(day, text, lambda r=reader: r(day, name) & hosts, seconds)


@contextlib.contextmanager
def readers_avoid(day, name, hosts, why, seconds=PROPAGATION_S):
    """Wait until no reader uses these hosts. That must last until the block ends."""
    has_ended, threads = threading.Event(), []

    def observe(reader, has_followed):
        text = f"{reader.__name__} still uses a host that is {why}"

        def avoids():
            return has_ended.is_set() or not reader(day, name) & hosts

        def uses():
            with contextlib.suppress(OSError):
                return not avoids()

        eventually(day, text, avoids, seconds)
        has_followed.set()
        while not day.has_reported(text):
            if has_ended.wait(1):
                return
            if not day.wait(lambda: not uses(), RELAPSE_S):
                day.report("effect", text.replace("still", "again"))
                return

    for reader in users.READERS[name]:
        event = threading.Event()
        threads.append((day.spawn(observe, reader, event), event))
    for _, event in threads:
        event.wait(300)
    try:
        yield
    finally:
        has_ended.set()
        for thread, _ in threads:
            thread.join()


def template_health(day):
    with network.on(FRONT):
        return network.fetch(TEMPLATE_STATUS, "/health")[0]


def a_rejected_file_is_reported(day):
    text = "the template tool's /health hides a rejected file"
    eventually(day, text, lambda: template_health(day) == 503)
    line = f"pyconsul-template status -status-addr={TEMPLATE_STATUS}"
    status, output = day.attempt(line, None)
    if status != 14 or "app/timeout" not in output:
        day.report("effect", f"`status` does not name a rejected key: {output}")


def haproxy_follows(day, value, seconds=PROPAGATION_S):
    """Wait until HAProxy has a key's value and the healthy servers."""
    file = day.haproxy_directory / "haproxy.cfg"

    def has_servers():
        return users.haproxy(day, "web") == users.health_api(day, "web")

    eventually(day, "HAProxy lacks a key", lambda: value in file.read_text(), seconds)
    eventually(day, "HAProxy keeps old servers after a key's change", has_servers)
    if not (day.remote and day.remote.is_cut):
        text = "the template tool's /health fails with a valid key"
        eventually(day, text, lambda: template_health(day) == 200)


def haproxy_has_weights(day, **weights):
    def have_arrived():
        found = users.haproxy_weights(day).items()
        return all(weights[day.hosts[n].colour] == w for n, w in found)

    eventually(day, f"HAProxy lacks the weights {weights}", have_arrived)


def a_good_release_succeeds(day, run, status, output):
    """This applies only if no host has failed, and at least two hosts serve."""
    if status:
        reasons = re.findall(r"^==> .*: (?:unhealthy|silent|unknown).*", output, re.M)
        reason = (reasons or output.splitlines() or [""])[-1]
        day.report("exec", f"a {run} run of a good release ended with: {reason}")


def a_deployment_reports_the_truth(day, release, status):
    if status:
        return
    for host in day.clients:
        if not host.is_intact:
            continue

        def is_deployed(host=host):
            return (state := host.state()) and state.ok and state.release == release

        # A rollout can be restarting the application.
        if not day.wait(is_deployed, 3):
            state = host.state()
            runs = f"runs {state.release}" if state else "is down"
            day.report("exec", f"status 0 for {release}, but a host fails and {runs}")


def a_failure_stops_the_run(day, release, limit):
    if (count := sum(release in host.commands for host in day.clients)) > limit:
        day.report("exec", f"{release} reached {count} hosts, although one had failed")


def a_departure_is_no_failure(day, status, output):
    a_good_release_succeeds(day, "shrinking", status, output)
    if drained_by_exec(day):
        day.report("exec", "a drain is left after a departure")


def a_dead_host_fails_the_run(day, status, output):
    if status != 2 or "-skip-departed" not in output:
        day.report("exec", f"status {status} with a dead host: {output[-300:]}")


def a_crash_fails_the_run(day, status, output):
    if status != 2:
        day.report("exec", f"status {status} after a crash: {output[-300:]}")


def a_bad_release_spares_a_host(day, release):
    if all(host.has_run(release) for host in day.serving):
        day.report("exec", f"{release} reached every serving host")
        return False
    return True


def no_drain_is_left(day, after):
    if day.is_intact and drained_by_exec(day):
        day.report("exec", f"a drain is left after {after}")


def a_bad_value_stops_at_the_canary(day, mode, status):
    count = sum(host.has_run(mode) for host in day.serving)
    if status != 2 or count > 1:
        text = f"{mode} ran on {count} serving hosts, and `wait` exited with {status}"
        day.report("rollout", text)


def the_last_serving_host_is_held(day):
    def is_explained():
        day.sleep(2)
        output = day.attempt("pyconsul rollout status rollouts/web", "rollout")[1]
        return "last serving" in output and "rollout release" in output

    text = "`rollout status` does not explain why the last serving host waits"
    eventually(day, text, is_explained, DETECTION_S + slot_wait_s(day))


def a_release_names_the_failed_value(day, preview):
    if "fail" not in preview.lower() or "config/web/mode" not in preview:
        day.report("rollout", "`release -dry-run` does not name the failed value")


def slot_wait_s(day):
    """Return how much longer a rollout can take, because a host was lost."""
    return min(max(day.slots_free_at - day.clock(), 0), RESERVATION_S)


def hosts_run(day, seconds, **wanted):
    def differs(host):
        state = host.state()
        return not state or any(getattr(state, k) != v for k, v in wanted.items())

    seconds += slot_wait_s(day)
    text = f"not every host runs with {wanted}"
    eventually(day, text, lambda: not any(map(differs, day.serving)), seconds)


def an_idle_new_host_is_reported(day):
    _, output = day.attempt("pyconsul doctor")
    if not re.search(r"^\[(warning|critical)\] overrides", output, re.M | re.I):
        day.report("effect", "a new host inherits a drain, and `doctor` is silent")


# 3. No acknowledged write is lost, and no lock or lease has two holders.


def no_write_is_lost(day):
    acknowledged = set(day.users.acknowledged)
    if lost := acknowledged - set(day.api("kv/day/writes/?keys&consistent")):
        day.report("data", f"{len(lost)} acknowledged writes are lost")


def nothing_has_two_holders(day):
    for kind, tenures in day.users.tenures.items():
        if not tenures:
            day.report("data", f"no user ever got the {kind}")
        for first, second in itertools.combinations(tenures, 2):
            if second.start < first.end:
                day.report("data", f"the {kind} had two holders", second.start)


# 4. Planned work raises no alert, and an outage does.


def open_alerts(day):
    latest = {(alert["kind"], alert["name"]): alert for _, alert in day.alerts}
    return [alert for alert in latest.values() if alert["status"] != "resolved"]


def subjects(alert):
    """Return the hosts that an alert is about, or else its kind."""
    return {check["node"] for check in alert.get("checks") or ()} or {alert["kind"]}


def an_outage_raises_an_alert(day, subject):
    def is_reported():
        return any(subject in subjects(alert) for alert in open_alerts(day))

    if not day.wait(is_reported, DETECTION_S):
        day.report("alerts", f"no alert for {subject}")


def planned_work_raises_no_alert(day):
    for at, alert in day.alerts:
        for subject in subjects(alert) if alert["status"] != "resolved" else ():
            # An alert stays open for as long again, and updates repeat its subjects.
            if not day.is_excused([f"alert {subject}"], at - 2 * ALERT_FOR_S, at):
                day.report("alerts", f"false alert: {alert['summary']}", at)


# 5. After the recovery steps, everything is healthy, and no rule or lock is left.


def rule_names(day):
    return [rule["Name"] for rule in day.api("overrides") or ()]


def drained_by_exec(day):
    return {name.split(":")[1] for name in rule_names(day) if name.startswith("exec:")}


def the_fleet_serves(day):
    hosts_run(day, DETECTION_S, mode=day.mode, ok=True)
    for host in day.hosts.values():
        readers_use(day, host.service, {host.name}, DETECTION_S)


def everything_is_healthy(day):
    the_fleet_serves(day)
    if day.has_rollouts:
        status = "pyconsul rollout status rollouts/web"

        def is_complete():
            return "complete" in day.attempt(status, "rollout")[1]

        if not day.wait(is_complete, 30 + slot_wait_s(day)):
            day.report("recovery", "the rollout is not complete")
    if not day.wait(lambda: not open_alerts(day), DETECTION_S):
        day.report("recovery", f"an alert stays open: {open_alerts(day)[0]['summary']}")


def nothing_is_left(day):
    def locks():
        entries = day.api("kv/_rexec/?recurse") or ()
        return [entry["Key"] for entry in entries if entry.get("Session")]

    if names := rule_names(day):
        day.report("recovery", f"rules are left: {names}")
    # The session of a killed caller needs about 30 seconds to expire.
    if not day.wait(lambda: not locks(), DETECTION_S):
        day.report("recovery", f"locks are left: {locks()}")


def a_crash_is_the_only_exit(day, host):
    """Remove the expected exit, which ``no_program_exits`` would report."""
    if host.app.exits:
        host.app.exits.pop()
    else:
        day.report("test", "the application did not crash")


def no_program_exits(day):
    for unit in day.units:
        if unit.exits:
            day.report("recovery", f"{unit.name} exited with status {unit.exits[0]}")
