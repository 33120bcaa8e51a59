"""Scenarios of ``pyconsul lock``."""

import signal

from differential.tools import histories
from differential.tools.histories import History, draw
from differential.tools.run import Run, rule

JOBS = {
    "succeeds": "",
    "fails": "exit 3\n",
    "slow": "sleep 1; echo finished >>journals/job\n",
    "starts-daemon": histories.START_DAEMON + "sleep 1\n",
    "starts-session": "setsid " + histories.START_DAEMON + "sleep 1\n",
}


class Lock(Run):
    """``start`` runs an application under the lock, and ``once`` runs a job."""

    STATE = (*Run.STATE, "holders")

    @staticmethod
    def generate(rng):
        setup = draw(
            rng,
            job=[*JOBS, "starts-daemon"],
            timeout=["", "", "-try=1ns", "-timeout=1ms", "-timeout=10m"],
            limit=[1, 1, 2],
            shell=["true", "false"],
            child_exit_code=["true", "false"],
            pass_stdin=["true", "false"],
        )
        history = History(setup)
        if rng.random() < 0.4:
            history.add("once")
            history.add("once")
            return history
        setup |= histories.draw_child(rng) | {"drain": "quick"}
        history.add("start")
        waits = setup["limit"] == 1 and setup["timeout"] in ("", "-timeout=10m")
        history.add("queue_job" if waits else "once")
        history.add("end_holder", rng.choice(["finish", "SIGINT", "SIGTERM"]))
        return history

    @staticmethod
    def rules(setup):
        rules = rule("key_prefix", "%NS/lock", "write") + rule("agent_prefix", "")
        return rules + rule("session_prefix", "", "write")

    @staticmethod
    def files(setup):
        record = 'echo "held=$CONSUL_LOCK_HELD input=$(cat)" >>journals/job\n'
        files = {"job.sh": f"#!/bin/sh\n{record}{JOBS[setup['job']]}", "input": "text"}
        if "script" in setup:
            files |= histories.child_files(setup)
        return files

    @staticmethod
    def arguments(setup):
        return [
            *("pyconsul", "lock", "-token-file=token", f"-n={setup['limit']}"),
            f"-shell={setup['shell']}",
            f"-child-exit-code={setup['child_exit_code']}",
            f"-pass-stdin={setup['pass_stdin']}",
        ]

    def fields(self):
        entries = self.server.request("GET", f"/v1/kv/{self.ns}/lock/?recurse")[1] or ()
        fields = super().fields()
        lines = fields.get("signals", ())
        # Consul forwards a signal and also sends SIGTERM. The kernel can merge or
        # reorder signals that are so close together.
        names = {line for line in lines if line.startswith("SIG")}
        return fields | {
            "signals": sorted(names) + [line for line in lines if line not in names],
            "earlier statuses": [tool.poll() for tool in self.tools[:-1]],
            "holders": sum("Session" in entry for entry in entries),
            "keys": len(entries),
        }

    def start(self):
        self.launch([*self.arguments(self.setup), "%NS/lock", "./start.sh"])

    def queue_job(self):
        words = [*self.arguments(self.setup), *self.setup["timeout"].split()]
        self.launch([*words, "%NS/lock", "./job.sh"], stdin="input")

    def once(self):
        self.queue_job()
        self.wait_for_exit()

    def end_holder(self, how):
        if how == "finish":
            self.finish_application()
        else:
            self.tools[0].send_signal(signal.Signals[how])
        self.wait(lambda: all(tool.poll() is not None for tool in self.tools))
