"""Rollout demo: a good edit reaches five instances, and a bad edit stops at the first.

envconsul runs the instances behind HAProxy, which pyconsul-template configures, and
requests pass through HAProxy all the time. HAProxy neither retries a request nor checks
the instances. Everything listens on free ports of 127.0.0.1 and stops at the end.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Generator, Mapping, Sequence
from http.client import HTTPException
from pathlib import Path
from typing import Any

from run import HERE, INSTALL_HAPROXY, DemoError, Scene, free_ports, say

BIN = Path(sys.executable).parent
INSTANCES = 5
LOCK = "rollouts/web"
ENVCONSUL = """\
prefix {{ path = "config/web" }}
upcase = true
exec {{ kill_signal = "SIGTERM" }}
rollout {{
  lock   = "rollouts/web"
  host   = "web-{number}"
  limit  = "40%"
  canary = "1s"
  healthy {{ stable = "500ms" }}
}}
register {{
  name    = "web"
  address = "127.0.0.1"
  port    = {port}
  drain   = "1s"
  check {{ http = "http://127.0.0.1:{port}/" }}
}}
"""
HAPROXY = """\
global
    stats socket {socket} mode 600 level admin expose-fd listeners
defaults
    mode http
    retries 0
    timeout connect 30s
    timeout client 30s
    timeout server 30s
listen web
    bind 127.0.0.1:{port}
    balance roundrobin
    {{{{ service('web') | haproxy_servers }}}}
"""

Environments = Mapping[str, dict[str, str]]
"""The ``CONSUL_*`` variables of the roles ``app``, ``haproxy`` and ``operator``."""


class Demo:
    """The steps of the demo, against the agent that ``environments`` point to."""

    def __init__(self, scene: Scene, environments: Environments) -> None:
        self.scene = scene
        self._environments = environments
        self.responses: Counter[str] = Counter()
        self.failures: list[str] = []

    def pyconsul(self, *words: str, status: int = 0) -> None:
        """Run a command as the operator, who sees its output."""
        print(f"$ pyconsul {' '.join(words)}", flush=True)
        if (actual := self._run(words, None).returncode) != status:
            raise DemoError(f"pyconsul exited with status {actual}")

    def status(self) -> dict[str, Any]:
        """Return the status of the rollout, or ``{}`` if it has no hosts yet."""
        words = ("rollout", "status", "-format=json", LOCK)
        return json.loads(self._run(words, subprocess.PIPE).stdout or "{}")

    def _run(
        self, words: Sequence[str], output: int | None
    ) -> subprocess.CompletedProcess[bytes]:
        # The undo file of `kv sync` belongs in the demo's directory.
        state = {"XDG_STATE_HOME": str(self.scene.folder)}
        return subprocess.run(
            [BIN / "pyconsul", *words],
            cwd=self.scene.folder,
            env=os.environ | self._environments["operator"] | state,
            stdout=output,
            stderr=output,
            timeout=120,
            check=False,
        )

    def edit(self, text: str, *flags: str, status: int = 0) -> None:
        """Write the application's configuration file, and sync it to the KV store."""
        directory = self.scene.folder / "config"
        directory.mkdir(exist_ok=True)
        (directory / "web.yaml").write_text(text)
        print(f"$ cat config/web.yaml\n{text}", end="")
        self.pyconsul(
            "kv", "sync", "-expand", *flags, "config", "config", status=status
        )

    def start(self) -> None:
        """Start the instances and HAProxy; wait until HAProxy has all instances."""
        scene = self.scene
        for number, port in enumerate(free_ports(INSTANCES), 1):
            settings = scene.folder / f"web-{number}.hcl"
            settings.write_text(ENVCONSUL.format(number=number, port=port))
            app = [sys.executable, str(HERE / "rollout_app.py"), str(port)]
            command = [str(BIN / "envconsul"), f"-config={settings}", *app]
            scene.start(f"web-{number}", command, self._environments["app"])
        socket = scene.folder / "haproxy.sock"
        template = {
            "contents": HAPROXY.format(socket=socket, port=scene.port),
            "syntax": "jinja2",
            "destination": str(scene.config),
            "command": scene.reload_command(),
            "notify": f"haproxy-socket:{socket}",
        }
        settings = scene.folder / "template.json"
        settings.write_text(json.dumps({"template": template, "log_level": "info"}))
        command = [str(BIN / "pyconsul-template"), f"-config={settings}"]
        scene.start("template", command, self._environments["haproxy"])
        scene.until(
            "all hosts", lambda: len(self.status().get("Hosts", ())) == INSTANCES
        )
        scene.until(
            "all instances",
            lambda: scene.config.read_text().count(" server web") == INSTANCES,
        )
        scene.until("HAProxy to respond", lambda: bool(scene.ask()))

    @contextlib.contextmanager
    def traffic(self) -> Generator[None]:
        """Send requests during the block; raise ``DemoError`` if one fails."""
        self.responses.clear()
        is_over = threading.Event()

        def send() -> None:
            while not is_over.wait(0.01):
                try:
                    self.responses[self.scene.ask()] += 1
                except (OSError, HTTPException) as error:
                    self.failures.append(str(error))

        sender = threading.Thread(target=send, daemon=True)
        sender.start()
        try:
            yield
        finally:
            is_over.set()
            sender.join()
        served = ", ".join(f'{n} "{text}"' for text, n in self.responses.items())
        say(f"responses: {served}; failed requests: {len(self.failures)}")
        if self.failures:
            raise DemoError(f"requests failed: {self.failures[0]}")

    def roll_out(self, text: str, *, status: int) -> None:
        """Make an edit under traffic, and follow its rollout to the exit ``status``."""
        with self.traffic():
            self.edit(text, f"-wait-rollout={LOCK}", status=status)
            self.pyconsul("rollout", "status", "-watch", LOCK, status=status)

    def play(self) -> None:
        """Run all steps."""
        self.edit("greeting: hello\ntimeout: 10\n")
        say(f"starting {INSTANCES} instances under envconsul, and HAProxy")
        self.start()
        say("a good edit goes to a canary, and then to two instances at a time")
        self.roll_out("greeting: bonjour\ntimeout: 10\n", status=0)
        say("a bad edit stops at the first instance, which rolls back")
        self.roll_out("greeting: hola\ntimeout: ten\n", status=2)


def main() -> int:
    """Run the demo on a development agent, and return the exit status."""
    # The shell might be configured for a real cluster; the demo uses its own agent.
    for name in [name for name in os.environ if name.startswith("CONSUL_")]:
        del os.environ[name]
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    try:
        with Scene() as scene:
            if scene.haproxy is None:
                raise DemoError(f"HAProxy is not installed; {INSTALL_HAPROXY}")
            scene.start_agent()
            say(f"the rollouts are at {scene.agent_url}/ui/dc1/rollouts")
            agent = {"CONSUL_HTTP_ADDR": scene.agent_url}
            Demo(scene, dict.fromkeys(("app", "haproxy", "operator"), agent)).play()
    except DemoError as error:
        print(f"demo: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    say("done; everything is stopped")
    return 0


if __name__ == "__main__":
    sys.exit(main())
