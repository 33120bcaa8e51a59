"""Run one day. The process has its own user, network, mount and PID namespaces."""

import contextlib
import json
import os
import signal

import programs
import psutil

from operations import actions, rules
from operations.day import Day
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
    day.users = Users(day)
    day.users.start()
    for step in steps:
        if day.now() > seconds:
            day.log("The time is over, so the remaining steps are omitted.")
            break
        with contextlib.ExitStack() as stack:
            for name, *arguments in step:
                stack.enter_context(day.action(":".join([name, *arguments])))
                stack.enter_context(getattr(actions, name)(day, *arguments))
    with day.action("end"):
        rules.everything_is_healthy(day)
        rules.nothing_is_left(day)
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
    result = {"findings": day.findings, "cpu": cpu_seconds()}
    (root / "result.json").write_text(json.dumps(result))
    # The kernel ends all other processes of the PID namespace.
    os._exit(0)
