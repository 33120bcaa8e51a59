"""Run one day. The process has its own user, network, mount and PID namespaces."""

import contextlib
import json
import os
import signal

import programs
import psutil

from operations import actions, remote_rules, rules
from operations.day import Day
from operations.journal import covered_share
from operations.results import Result
from operations.users import Users


def cpu_seconds():
    total = 0
    for process in psutil.process_iter(["cpu_times"]):
        total += sum(process.info["cpu_times"][:4])
    return total


def work(day, steps, seconds):
    day.set_up_cluster()
    day.retry("pyconsul operator upgrade check")
    rules.everything_is_healthy(day)
    if day.remote:
        remote_rules.the_tree_is_copied(day)
    day.users = Users(day)
    day.users.start()
    day.wait(lambda: all(day.users.tenures.values()), rules.DETECTION_S)
    judges = []
    for step in steps:
        if day.now() > seconds:
            day.log("The time is over, so the remaining steps are omitted.")
            break
        with contextlib.ExitStack() as stack:
            for name, *arguments in step:
                stack.enter_context(day.action(":".join([name, *arguments])))
                stack.enter_context(getattr(actions, name)(day, *arguments))
            if day.remote:
                rule = remote_rules.an_edit_arrives_or_is_reported
                judges.append(day.spawn(rule, day, day.remote.edit()))
        # A rollout can still be running on a host that was absent or held.
        with day.action("between steps"):
            rules.the_fleet_serves(day)
        day.completed_steps += 1
    with day.action("end"):
        rules.everything_is_healthy(day)
        rules.nothing_is_left(day)
        if day.remote:
            for judge in judges:
                judge.join()
            remote_rules.everything_catches_up(day)
            remote_rules.the_link_becomes_idle(day)
    rules.no_write_is_lost(day)


def run(root, set_up, steps, tested, seconds):
    programs.install()
    # Under nohup, the commands would inherit an ignored SIGHUP.
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    day = Day(root, set_up, tested)
    day.spawn(work, day, steps, seconds).join()
    if day.users:
        rules.no_request_fails(day)
        rules.nothing_has_two_holders(day)
        rules.planned_work_raises_no_alert(day)
    rules.no_program_exits(day)
    started = day.users.started if day.users else 0
    stalled = covered_share(day.stalls, started, day.now())
    result = Result(day.findings, day.completed_steps, stalled, cpu_seconds())
    (root / "result.json").write_text(json.dumps(result))
    # The kernel ends all other processes of the PID namespace.
    os._exit(0)
