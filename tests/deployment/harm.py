"""What must never happen, except where the manual defines it."""

import contextlib

from deployment import probes
from deployment.registry import always
from deployment.world import LOCKS, SHOPS, WATCHES, WEB


def _may_lose_lock(d, name):
    """A holder gives up if it cannot renew its session, or a restore removes that."""
    cluster_events = d.period.disturbed & {"election", "restore"}
    return name in (*LOCKS, *SHOPS) and (d.was_impaired(name) or cluster_events)


@always
def applications_keep_running(d):
    excused = d.period.disturbed | d.period.reconfigured
    for name, entry in d.period.applications.items():
        if name in excused or _may_lose_lock(d, name):
            continue
        stops = probes.recorded(d, name, "stop", d.period.journal_start)
        if stops or not probes.is_alive(entry["pid"]):
            yield f"the application of {name} was stopped"


@always
def applications_stop_gracefully(d):
    for name, entry in d.period.applications.items():
        if name in d.period.disturbed or probes.is_alive(entry["pid"]):
            continue
        if not probes.recorded(d, name, "stop", d.period.journal_start):
            yield f"the application of {name} was killed without time to finish"


@always
def programs_keep_running(d):
    for name, process in d.processes.items():
        # envconsul exits with its child, and a watch exits if its first request fails.
        lost_child = name in WEB and "release" in d.period.disturbed
        was_restarted = name in (*WATCHES, "worker") and name in d.period.disturbed
        cannot_start = was_restarted and len(d.period.disturbed) > 1
        if process.exits and not (
            lost_child or cannot_start or _may_lose_lock(d, name)
        ):
            yield f"{name} has exited with status {process.exits[0]}"


@always
def traffic_is_served(d):
    """Requests succeed while HAProxy knows a working host, even without the servers."""
    disturbed = d.period.disturbed
    missing = sum(
        bool(disturbed & {n, d.processes[n].agent, f"token of {n}", f"disk of {n}"})
        for n in WEB
    )
    if missing or d.period.reconfigured & {*WEB}:
        # A rollout drains one more host, and an outdated list can lack another.
        missing += bool(d.period.reconfigured & {*WEB}) + d.was_impaired("haproxy")
    is_excused = missing >= len(WEB) or disturbed & {"haproxy", "release"}
    if (steps := d.period.failed_requests) and not is_excused:
        yield f"{len(steps)} requests failed, from step {steps[0]} of this period"


@always
def bad_versions_reach_one_host(d):
    hosts = {}
    for name in WEB:
        for version in probes.recorded(d, name, "start"):
            hosts.setdefault(version, set()).add(name)
    for version, names in hosts.items():
        if not version.startswith("good") and len(names) > 1:
            yield f"the version {version!r} has run on {sorted(names)}"


@always
def copies_are_kept(d):
    """``CreateIndex`` also reveals a key that was deleted and copied again."""
    if "london" in d.faults or not d.period.copies:
        return
    with contextlib.suppress(
        OSError
    ):  # The observer `replica` reports a lasting error.
        present = {
            key: entry["CreateIndex"] for key, entry in probes.replica(d).items()
        }
        lost = {
            key for key, index in d.period.copies.items() if present.get(key) != index
        }
        if lost := sorted(lost - d.period.deleted):
            yield f"the replica has lost {len(lost)} wanted keys, such as {lost[0]}"


@always
def watches_invent_no_deletion(d):
    if d.period.steps and "source" not in d.period.disturbed:
        for entry in probes.journal(d)[d.period.journal_start :]:
            if entry["kind"] == "keys" and not entry["value"]:
                yield f"{entry['unit']} was told that app/ is empty"


@always
def locks_have_one_holder(d):
    for entry in probes.journal(d)[d.period.journal_start :]:
        # A suspended Python program notices the loss of its lock only when it resumes.
        is_excused = entry["unit"] in SHOPS and d.period.disturbed & {*SHOPS}
        if entry["kind"] == "overlap" and not is_excused:
            yield f"{entry['unit']} got the {entry['value']} lock while it was in use"


@always
def events_are_handled_once(d):
    for name in ("event-watch", "client-1"):
        # The tool repeats a call during which it was stopped.
        was_stopped = name == "event-watch" and name in d.period.disturbed
        handled = probes.recorded(d, name, "event")
        for event in set(probes.recorded(d, name, "event", d.period.journal_start)):
            if handled.count(event) > 1 and not (
                was_stopped and event in d.period.events
            ):
                yield f"{name} has handled {event} twice"


@always
def events_are_handled_in_order(d):
    for name in ("event-watch", "client-1"):
        if not d.was_impaired(d.processes[name].agent):
            handled = dict.fromkeys(probes.recorded(d, name, "event"))
            order = [event for event in handled if event in d.period.events]
            if order != sorted(order, key=d.period.events.index):
                yield f"{name} has handled events in the order {order}"
