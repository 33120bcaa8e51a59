"""Real hosts behind HAProxy, under a supervisor that restarts the unhealthy ones."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import sys
import threading
from collections import Counter
from http.client import HTTPException

from envconsul_process import Tool, write
from running_agent import free_port
from scale import scaled
from template_process import until
from ui_browser import demo_module

from rollouts.hosts import PREFIX

HOSTS, FIRST_STEP = scaled(6, 20), 2
# On a loaded machine, HAProxy can need longer than any drain time. The application
# therefore serves until HAProxy has dropped it, which needs the tool's drain.
APP = """
import os, select, signal, socket, sys
port, admin, log = sys.argv[1:]
mode, parent, stops = os.environ["MODE"], os.getppid(), []
signal.signal(signal.SIGTERM, lambda *_: stops.append(1))
with open(log, "a") as file:
    print(mode, file=file)
def is_in_rotation():
    try:
        with socket.socket(socket.AF_UNIX) as haproxy:
            haproxy.connect(admin)
            haproxy.sendall(b"show stat\\n")
            rows = haproxy.makefile().readlines()
    except OSError:
        return False
    return any(f",web-{port}," in row and ",no check," in row for row in rows)
with socket.create_server(("127.0.0.1", int(port))) as server:
    is_dropped = False
    while os.getppid() == parent:
        if select.select([server], [], [], 0.3)[0]:
            try:
                with server.accept()[0] as client:
                    client.recv(4096)
                    status = 500 if mode == "bad" else 200
                    client.sendall(f"HTTP/1.0 {status} X\\r\\n\\r\\n{mode}".encode())
            except OSError:
                pass
        elif is_dropped:
            break
        else:
            is_dropped = bool(stops) and not is_in_rotation()
"""


class SupervisedHost:
    """One envconsul with its application. Every second host has a cache."""

    def __init__(self, folder, agent, admin_socket, number):
        self.name, self.port = f"web-{number}", free_port()
        self.folder = folder / self.name
        self.folder.mkdir()
        self.restarts = 0
        self._agent = agent
        self._log = self.folder / "modes"
        self._log.touch()
        url = f"http://127.0.0.1:{self.port}/"
        settings = write(
            self.folder,
            prefix={"path": "config/web"},
            wait="10ms",
            exec={"kill_signal": "SIGTERM", "kill_timeout": "30s"},
            rollout={
                "lock": PREFIX,
                "host": self.name,
                "limit": "50%",
                "steps": [FIRST_STEP, "50%"],
                "bake": "500ms",
                # Only the supervisor ends a bad trial.
                "healthy": {"stable": "0s", "timeout": "10m"},
            },
            register={
                "name": "web",
                "port": self.port,
                "drain": "500ms",
                "ttl": "60s",
                "check": {"http": url},
            },
            **({"cache": "cache.json"} if number % 2 else {}),
        )
        arguments = str(self.port), str(admin_socket), str(self._log)
        self._argv = settings, sys.executable, "-IS", "-c", APP, *arguments
        self.start()

    def start(self):
        self.tool = Tool(self.folder, self._agent.ports["http"], *self._argv)

    def modes(self):
        """Return every value that the application has run with."""
        return self._log.read_text().split()

    def is_unhealthy(self):
        if self.tool.process.poll() is not None:
            return True
        with (
            contextlib.suppress(OSError),
            socket.create_connection(("127.0.0.1", self.port), 10) as connection,
        ):
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return b" 500 " in connection.recv(100)
        return False

    def kill(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.tool.process.pid, signal.SIGKILL)
        self.tool.wait()


class SupervisedFleet:
    """The hosts, HAProxy, the supervisor and a client that never retries."""

    def __init__(self, folder, agent, stack):
        self.responses, self.failures = Counter(), []
        self._is_over = threading.Event()
        self._scene = scene = stack.enter_context(demo_module("run").Scene())
        admin = scene.folder / "haproxy.sock"
        self.hosts = []
        for number in range(HOSTS):
            self.hosts.append(SupervisedHost(folder, agent, admin, number))
            stack.callback(self.hosts[-1].kill)
        agent.eventually("/v1/health/service/web?passing", _has_all, 120)
        haproxy = demo_module("rollout").HAPROXY.format(socket=admin, port=scene.port)
        template = {
            "contents": haproxy,
            "syntax": "jinja2",
            "destination": str(scene.config),
            "command": scene.reload_command(),
            "notify": f"haproxy-socket:{admin}",
        }
        settings = scene.folder / "template.json"
        settings.write_text(json.dumps({"template": template}))
        scene.start(
            "template",
            [sys.executable, "-m", "pyconsul_template.cli", f"-config={settings}"],
            {"CONSUL_HTTP_ADDR": f"127.0.0.1:{agent.ports['http']}"},
        )
        scene.until("HAProxy to respond", scene.ask)
        for loop in (self._supervise, self._send):
            thread = threading.Thread(target=loop)
            thread.start()
            stack.callback(thread.join)
        stack.callback(self._is_over.set)

    def running(self):
        return Counter(host.modes()[-1] for host in self.hosts)

    def until_served(self, mode):
        """Wait until HAProxy has served only ``mode`` for a round of all hosts."""
        until(mode, lambda: all(self._scene.ask() == mode for _ in self.hosts))

    def _supervise(self):
        while not self._is_over.wait(0.7):
            for host in filter(SupervisedHost.is_unhealthy, self.hosts):
                host.tool.end(signal.SIGTERM)
                host.restarts += 1
                host.start()

    def _send(self):
        while not self._is_over.wait(0.02):
            try:
                self.responses[self._scene.ask()] += 1
            except (OSError, HTTPException) as error:
                self.failures.append(repr(error))


def _has_all(instances):
    return len(instances) == HOSTS
