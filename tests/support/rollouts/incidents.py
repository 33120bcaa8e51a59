"""The incidents of the runbook, with real hosts, on pyconsul or on Consul."""

from __future__ import annotations

import getpass
import json
import signal
import subprocess
from base64 import b64decode

from envconsul_process import ENVCONSUL
from template_process import Process, until

from rollouts.commands import run_pyconsul, start_pyconsul
from rollouts.hosts import PREFIX, records

CHILD = 'echo "$MODE" >>ran; test $MODE != crash && exec sleep 280'
PREFIX_BLOCK = {"prefix": {"path": "app"}}
FLEET_PROBE = ["sh", "-c", "exit $(cat ../probe)"]


class Stage:
    """Hosts that read ``app/``, and an operator who writes it with ``kv sync``."""

    def __init__(self, agent, folder):
        self.agent, self.folder, self.hosts = agent, folder, {}
        (folder / "files").mkdir()
        self.set_probe(0)
        self.sync("one")

    def close(self):
        for process in self.hosts.values():
            process.end()

    def start(
        self, *names, program=ENVCONSUL, reads=PREFIX_BLOCK, timeout="60s", **block
    ):
        environ = {"CONSUL_HTTP_ADDR": f"127.0.0.1:{self.agent.ports['http']}"}
        healthy = {"command": "test ! -e sick", "stable": "1s", "timeout": timeout}
        for name in names:
            (folder := self.folder / name).mkdir(exist_ok=True)
            settings = {
                **reads,
                "cache": "cache",
                "wait": "10ms",
                "exec": {"command": CHILD},
                "rollout": {"lock": PREFIX, "host": name, "healthy": healthy, **block},
            }
            (folder / "c.json").write_text(json.dumps(settings))
            self.hosts[name] = Process(folder, (*program, "-config=c.json"), environ)
        until("the hosts", lambda: len(self.records()) == len(self.hosts))
        until("the children", lambda: all(map(self.ran, names)))

    def records(self):
        """Return the records of the hosts that have started, by name."""
        status, pairs = self.agent.request("GET", f"/v1/kv/{PREFIX}/?recurse")
        _, hosts = records(pairs if status == 200 else [])
        return {name: each for name, each in hosts.items() if not each["IsStarting"]}

    def run(self, line, status=0):
        done = run_pyconsul(self.agent, self.folder, *line.split())
        assert done.returncode == status, done
        return (
            done.stdout
            if line.startswith("rollout status")
            else done.stdout + done.stderr
        )

    def rollout(self, words, status=0):
        return self.run(f"rollout {words} {PREFIX}", status)

    def next_command(self, status=0):
        """Return the arguments of the command with which the status ends."""
        return (
            self.rollout("status", status).splitlines()[-1].removeprefix("  pyconsul ")
        )

    def sync(self, mode):
        (self.folder / "files/MODE").write_text(mode)
        self.run("kv sync files app")

    def set_probe(self, status):
        (new := self.folder / "probe.new").write_text(str(status))
        new.replace(self.folder / "probe")

    def ran(self, name):
        path = self.folder / name / "ran"
        return path.read_text().split() if path.exists() else []

    def until_ledger(self, text):
        path = f"/v1/kv/{PREFIX}/.ledger"
        until(
            text, lambda: text.encode() in b64decode(self.agent.get(path)[0]["Value"])
        )

    def until_all_run(self, mode):
        self.rollout("wait -timeout=100s")
        assert {self.ran(name)[-1] for name in self.hosts} == {mode}


def probes_stand_in_the_way(stage):
    stage.start("a", "b", probe={"command": FLEET_PROBE, "interval": "500ms"})

    # The rollout is stuck, because the probe has no result.
    stage.set_probe(2)
    stage.sync("two")
    stage.until_ledger('"Awaits":"probe"')
    outdated = stage.next_command()
    assert outdated.startswith("rollout release -version=")
    stage.sync("slow")
    assert "Nothing was changed" in stage.run(outdated, 1)
    preview = stage.rollout("release -dry-run")
    assert "app/MODE" in preview
    release = preview.partition("To release it: pyconsul ")[2]
    assert "Released the rollout" in stage.run(release)
    assert "Nothing to release" in stage.run(release)
    stage.until_all_run("slow")
    assert f"with 'release' by {getpass.getuser()}@" in stage.rollout("status")

    # That version causes errors, which must not fail its fix.
    stage.set_probe(1)
    stage.sync("fix")
    stage.until_ledger('"Awaits":"probe"')
    assert "failing since before the change" in stage.rollout("status")
    stage.rollout("promote -force")
    stage.until_all_run("fix")

    # Neither the probe, a pause nor an unhealthy host delays a revert.
    revert = stage.next_command()
    (stage.folder / "a/sick").touch()
    stage.rollout("pause")
    assert "restore app/MODE" in stage.run(revert)
    stage.until_all_run("slow")
    assert "already been reverted" in stage.rollout("revert -previous")


def a_host_stays_unhealthy(stage):
    stage.start("a", timeout="3s", bake="100ms")
    stage.start("b", bake="100ms")
    (stage.folder / "a/sick").touch()
    stage.sync("two")
    stage.until_all_run("two")
    assert "waiting, 2 of 2 hosts" in stage.rollout("status", 4)

    # The canary has failed.
    stage.sync("crash")
    assert "failed on b" in stage.rollout("wait", 2)
    stage.run(stage.next_command(2))
    stage.until_all_run("two")

    # Even a release cannot take the hosts down with a version that exits.
    stage.sync("crash")
    stage.rollout("release")
    assert "the child exited" in stage.rollout("wait", 2)
    stage.run(stage.next_command(2))
    stage.until_all_run("two")

    stage.close()
    assert "waiting, 0 of 0 hosts" in stage.rollout("status", 4)
    assert PREFIX in stage.run("rollout status")


def a_sync_owns_the_keys(stage):
    stage.start("a", "b", bake="1h")
    stage.sync("wrong")
    stage.rollout("release")
    stage.until_all_run("wrong")
    words = "kv", "sync", "-watch", "-undo-file=", "files", "app"
    with start_pyconsul(
        stage.agent, stage.folder, *words, stdout=subprocess.PIPE
    ) as sync:
        try:
            assert sync.stdout.readline()
            said = stage.rollout("revert -previous", 1)
            assert ("kv sync -watch" in said, "Reverted" in said) == (True, False)
            (stage.folder / "files/MODE").write_text("right")
            until("the sync", lambda: stage.agent.get("/v1/kv/app/MODE?raw") == "right")
        finally:
            sync.terminate()
    stage.rollout("release")
    stage.until_all_run("right")
    assert stage.ran("a") == stage.ran("b") == ["one", "wrong", "right"]


def a_sync_is_stalled(stage):
    stage.start("a", bake="1h")
    stage.sync("wrong")
    stage.until_ledger('"HasPassed":true')
    for said in ("Aborted the rollout", "aborted"):
        assert said.lower() in stage.rollout("abort").lower()

    def is_announced():
        return "kv sync" in json.dumps(stage.agent.get("/v1/session/list"))

    words = "kv", "sync", "-watch", "-undo-file=", "files", "app"
    with start_pyconsul(stage.agent, stage.folder, *words) as sync:
        try:
            until("the session of the sync", is_announced)
            sync.send_signal(signal.SIGSTOP)
            assert "the revert might not last" in stage.rollout("revert", 1)
        finally:
            sync.kill()
    stage.until_all_run("one")


INCIDENTS = (
    probes_stand_in_the_way,
    a_host_stays_unhealthy,
    a_sync_owns_the_keys,
    a_sync_is_stalled,
)
