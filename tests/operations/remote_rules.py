"""The rules for a second datacenter."""

from operations import rules, users
from operations.remote import KEYS

COPY_S = {"regions": 15, "overseas": 120}
"""The limit for an edit while the link and the servers work.

Overseas, an edit can wait for a reconciliation, which takes more than a minute.
"""
REPORT_S = 120
"""The limit to notice a lost link, plus the 30 s for which requests must then fail."""
RECOVERY_S = 180
"""The limit for the longest backoff and a full comparison over the slowest link."""
IDLE_S, IDLE_BYTES = 15, 150_000
"""Gossip and the users need a few kB a second, and the replicated tree about 2 MB."""


def the_tree_is_copied(day):
    def is_copied():
        day.sleep(2)
        return len(day.remote.api("kv/backup/app/?keys") or ()) == KEYS

    rules.eventually(day, "the first copy is incomplete", is_copied, RECOVERY_S)


def an_edit_arrives_or_is_reported(day, key):
    remote, started = day.remote, day.now()

    def is_settled():
        if remote.has_edit(key):
            return True
        if remote.replicator_is_healthy():
            return False
        return "up to date" not in remote.replicator_status()[1]

    seconds = COPY_S[day.set_up.link]
    if day.wait(is_settled, seconds):
        day.log(f"  an edit was settled after {day.now() - started:.1f} s")
        return
    is_disturbed = day.is_excused(["link", "connections"], started, day.now())
    if not (is_disturbed and day.wait(is_settled, REPORT_S - seconds)):
        day.report("replication", "an edit is missing, but `status` or /health passes")


def everything_catches_up(day):
    remote = day.remote
    for text, condition in {
        "an edit never arrives": lambda: all(map(remote.has_edit, remote.edited)),
        "the replicator stays unhealthy": remote.replicator_is_healthy,
        "`watch -datacenter` misses a change": remote.watch_is_current,
        "HAProxy lacks its backup": lambda: users.haproxy_weights(day, backups=True),
        "the template tool stays unhealthy": lambda: rules.template_health(day) == 200,
    }.items():
        rules.eventually(day, text, condition, RECOVERY_S)


def the_link_becomes_idle(day):
    """Wait for an idle period between two of the replicator's reconciliations."""
    link = day.remote.link

    def is_idle():
        before = link.size_bytes()
        is_busy = day.wait(lambda: link.size_bytes() - before > IDLE_BYTES, IDLE_S)
        day.log(f"  the link carried {link.size_bytes() - before:,} bytes")
        return not is_busy

    if not day.wait(is_idle, REPORT_S):
        day.report("replication", "the link stays busy although nothing changes")


def local_updates_continue(day):
    """Change a key and the instances, and expect both in HAProxy."""
    value = day.new_timeout()
    day.run(f"pyconsul kv put app/timeout {value}")
    day.run("pyconsul override set -service=web -weight=2 web-all")
    rules.haproxy_follows(day, value, rules.DETECTION_S)
    rules.haproxy_has_weights(day, blue=2, green=2)
    day.run("pyconsul override delete web-all")
