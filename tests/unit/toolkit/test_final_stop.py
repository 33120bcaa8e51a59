"""The time that a child's processes get after the kill timeout."""

import contextlib
import os
import signal
import subprocess
import sys
from types import SimpleNamespace

import polling
from jumping_time import now, run
from system_features import is_gone, needs_proc

from pyconsul_toolkit.signalling import final_stop
from pyconsul_toolkit.supervised_child import ChildProcess, Program

STUBBORN = """
import os, signal, time
signal.signal(signal.SIGTERM, lambda *_: None)
print(os.getpid(), flush=True)
time.sleep(120)
"""


@needs_proc
def test_an_application_behind_a_trap_is_killed_after_five_more_seconds(monkeypatch):
    monkeypatch.setattr(final_stop, "time", SimpleNamespace(monotonic=now))
    argv = ["sh", "-c", 'trap : TERM; "$0" -ISc "$1"; exit', sys.executable, STUBBORN]

    async def seconds_until_the_kill():
        child, began = ChildProcess(script, Program(argv), has_group=True), now()
        child.stop(signal.SIGTERM)
        await child.end()
        return now() - began

    with subprocess.Popen(
        argv, stdout=subprocess.PIPE, start_new_session=True
    ) as script:
        try:
            application = int(script.stdout.readline())
            assert 4.9 < run(seconds_until_the_kill) < 5.2
            polling.until(lambda: is_gone(application), "the application's exit")
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(script.pid, signal.SIGKILL)
