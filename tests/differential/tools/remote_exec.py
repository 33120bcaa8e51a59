"""Scenarios of ``pyconsul exec`` and of the agent that runs its commands."""

import re
import signal

from differential.tools import histories
from differential.tools.histories import History, draw
from differential.tools.run import Run

JOBS = {
    "prints": "printf 'one\\ntwo\\n'\n",
    "fails": "echo error >&2; exit 3\n",
    "slow": "echo one; sleep 3; echo two\n",
    "starts-daemon": histories.START_DAEMON,
    # It waits for the test, as an upgrade script waits for the agent to stop.
    "waits": "exec >job.log 2>&1; mkfifo gate; read line <gate; rm gate\n",
}
SELECTIONS = {
    "node": [],
    "service": ["-service=^%NS-web$"],
    "tag": ["-service=^%NS-web$", "-tag=blue"],
    "other-tag": ["-service=^%NS-web$", "-tag=green"],
}


class Exec(Run):
    server_kind = "open"
    STATE = ("status", "output")

    @staticmethod
    def generate(rng):
        setup = draw(
            rng,
            form=["shell", "no-shell", "stdin"],
            selection=[*SELECTIONS, "node", "node"],
            client_agent=[False, False, True],
        )
        history = History(setup)
        for job in rng.sample(
            sorted(JOBS.keys() - {"waits"}), 2 - setup["client_agent"]
        ):
            history.add("execute", job)
        if setup["client_agent"]:
            setup["selection"] = "node"
            history.add("stop_agent_during_job")
        return history

    @staticmethod
    def files(setup):
        begin = "#!/bin/sh\ncd %DIR\necho began >>journals/job\n"
        return {
            f"{name}.sh": f"{begin}{text}echo finished >>journals/job\n"
            for name, text in JOBS.items()
        }

    @staticmethod
    def arguments(setup):
        # On a busy machine, an agent can stay silent for longer than the default 2 s.
        words = ["pyconsul", "exec", "-wait=10s", "-prefix=%NS/exec"]
        words += ["-shell=false"] * (setup["form"] == "no-shell")
        return words + SELECTIONS[setup["selection"]]

    def prepare(self):
        super().prepare()
        service = {"Name": f"{self.ns}-web", "Tags": ["blue"]}
        self.agent.put("/v1/agent/service/register", service)

    def fields(self):
        # The agent splits the output into chunks, and ends each with an empty line.
        lines = self.read("stdout").replace(self.agent.node, "NODE").splitlines()
        keys = self.server.request("GET", f"/v1/kv/{self.ns}/?keys")[1]
        return super().fields() | {
            "output": [
                line for line in lines if not re.fullmatch(r"\s*NODE:\s*", line)
            ],
            "keys": len(keys),
        }

    def begin(self, job):
        words = [*self.arguments(self.setup), f"-node=^{self.agent.node}$"]
        words.append(f"-http-addr={self.server.address}")
        command = "-" if self.setup["form"] == "stdin" else f"%DIR/{job}.sh"
        self.launch([*words, command], stdin=f"{job}.sh")

    def execute(self, job):
        self.begin(job)
        self.wait_for_exit()

    def begin_waiting_job(self):
        self.begin("waits")
        assert self.wait((self.directory / "gate").exists), "the job has not begun"
        self.settle()

    def end_waiting_job(self):
        # Opening a FIFO for both reading and writing does not wait for a reader.
        with open(self.directory / "gate", "r+b", buffering=0) as gate:
            gate.write(b"\n")
            self.settle()

    def stop_agent_during_job(self):
        self.begin_waiting_job()
        self.agent.stop(signal.SIGTERM)
        self.end_waiting_job()
        self.wait_for_exit()
