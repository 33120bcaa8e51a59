"""Demo of an agent, three backends, a template and, if it is installed, HAProxy.

The demo renders an HAProxy configuration from health checks and KV data. It then
shows the time and reloads that each change of an instance, a host name or a key needs.
Finally, a bad key is held back while a failed instance still leaves HAProxy.
Everything listens on free ports of 127.0.0.1 and stops at the end or on Ctrl-C.
"""

from __future__ import annotations

import argparse
import contextlib
import difflib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
BACKENDS = ("web-1", "web-2", "web-3")
NEW_HOST = "shop.example.com"
TIMEOUTS = {"connect": "5s", "client": "30s", "server": "30s"}
START_S = 30.0
CHANGE_S = 30.0
STOP_S = 5.0
INSTALL_HAPROXY = "run `brew install haproxy` or `sudo apt install haproxy`"
TEMP_BYTES_MAX = 52
"""A socket's path has at most 103 bytes on macOS, and HAProxy appends a suffix."""


class DemoError(Exception):
    """A process exited unexpectedly, or a demo step timed out."""


class Mark(NamedTuple):
    """A rendered file, the update counts and the time before a change."""

    path: Path
    text: str
    reloads: int
    runtime_updates: int
    time: float


def free_ports(count: int) -> list[int]:
    """Return ``count`` distinct ports that are currently unused."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for one in sockets:
            one.bind(("127.0.0.1", 0))
        return [one.getsockname()[1] for one in sockets]


def http(method: str, url: str, body: bytes | None = None) -> bytes:
    """Send a request and return the response body. Raise ``OSError`` on failure."""
    request = urllib.request.Request(url, body, method=method)
    with urllib.request.urlopen(request, timeout=5) as response:
        return response.read()


class Scene:
    """Runs the demo's processes and keeps their files in a temporary directory.

    Exiting the context manager stops the processes and deletes the directory.
    """

    def __init__(self) -> None:
        is_short = len(tempfile.gettempdirb()) <= TEMP_BYTES_MAX
        parent = None if is_short else "/tmp"
        self.folder = Path(tempfile.mkdtemp(prefix="pyconsul-demo-", dir=parent))
        self.config = self.folder / "haproxy.cfg"
        self.hosts = self.folder / "hosts.map"
        self.haproxy = shutil.which("haproxy") or shutil.which(
            "haproxy", path="/usr/sbin:/usr/local/sbin"
        )
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        ports = free_ports(len(BACKENDS) + 6)
        self.backend_ports = dict[str, int](zip(BACKENDS, ports, strict=False))
        self.port, self._http_port, *self._agent_ports = ports[len(BACKENDS) :]
        self.agent_url = f"http://127.0.0.1:{self._http_port}"

    def __enter__(self) -> Scene:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def haproxy_pid_file(self) -> Path:
        """The path of HAProxy's PID file."""
        return self.folder / "haproxy.pid"

    def start_agent(self) -> None:
        """Start ``pyconsul agent -dev`` and wait until it has a leader."""
        server, serf_lan, serf_wan, grpc = self._agent_ports
        ports = {
            "http": self._http_port,
            "server": server,
            "serf_lan": serf_lan,
            "serf_wan": serf_wan,
            "grpc": grpc,
            "dns": -1,
        }
        settings = self.folder / "agent.json"
        settings.write_text(json.dumps({"ports": ports}))
        program = [sys.executable, "-m", "pyconsul.cli.main"]
        installed = Path(sys.executable).with_name("pyconsul")
        if installed.exists():
            program = [str(installed)]
        flags = ["agent", "-dev", "-bind=127.0.0.1", f"-config-file={settings}"]
        self.start("agent", [*program, *flags])
        self.until("a leader to be elected", self._has_leader)

    def _has_leader(self) -> bool:
        return len(http("GET", f"{self.agent_url}/v1/status/leader")) > 2

    def start_backends(self) -> None:
        """Start and register the backends; wait until their checks pass."""
        for name, port in self.backend_ports.items():
            command = [sys.executable, str(HERE / "backend.py"), name, str(port)]
            self.start(name, command)
            url = f"http://127.0.0.1:{port}/health"
            self.until(f"{name} to respond", lambda url=url: bool(http("GET", url)))
            self.register(name)
        self.until("passing checks", lambda: len(self.healthy()) == len(BACKENDS))

    def register(self, name: str, *hosts: str) -> None:
        """Register a backend, with tags that request host names from HAProxy."""
        port = self.backend_ports[name]
        url = f"http://127.0.0.1:{port}/health"
        service = {
            "ID": name,
            "Name": "web",
            "Address": "127.0.0.1",
            "Port": port,
            "Tags": [f"host={host}" for host in ("127.0.0.1", *hosts)],
            "Check": {"HTTP": url, "Interval": "1s", "Timeout": "1s"},
        }
        self.put("agent/service/register", json.dumps(service))

    def healthy(self) -> list[str]:
        """Return the IDs of the healthy instances."""
        url = f"{self.agent_url}/v1/health/service/web?passing"
        return sorted(entry["Service"]["ID"] for entry in json.loads(http("GET", url)))

    def put(self, path: str, text: str) -> None:
        """Send a PUT to the agent's API."""
        http("PUT", f"{self.agent_url}/v1/{path}", text.encode())

    def set_timeouts(self) -> None:
        """Write the KV pairs that the template reads."""
        for name, value in TIMEOUTS.items():
            self.put(f"kv/haproxy/timeouts/{name}", value)

    def start_template(self) -> None:
        """Start ``pyconsul-template`` and wait for the first render."""
        block: dict[str, object] = {
            "source": str(HERE / "haproxy.cfg.j2"),
            "destination": str(self.config),
            "keep_last_good": "together",
        }
        hosts = {"source": str(HERE / "hosts.map.j2"), "destination": str(self.hosts)}
        self.hosts.touch()  # HAProxy's first check needs the file.
        if self.haproxy:
            runtime = {
                "command": self.reload_command(),
                "haproxy_socket": str(self.folder / "haproxy.sock"),
            }
            hosts |= runtime
            block |= runtime
            block["check"] = [self.haproxy, "-c", "-q", "-f", "{{ path }}"]
            block["servers_before_check"] = True
        settings = self.folder / "template.json"
        content = {
            "consul": {"address": self.agent_url},
            "log_level": "info",
            "template": [hosts, block],
        }
        settings.write_text(json.dumps(content))
        program = Path(sys.executable).with_name("pyconsul-template")
        environment = {
            "DEMO_MAP": str(self.hosts),
            "DEMO_PORT": str(self.port),
            "DEMO_SOCKET": str(self.folder / "haproxy.sock"),
            "STATE_DIRECTORY": str(self.folder / "state"),
        }
        self.start("template", [str(program), "-config", str(settings)], environment)
        self.until("the first render", self.config.exists)
        self.until("the first host name", lambda: bool(self.hosts.read_text()))
        if self.haproxy:
            self.until("HAProxy to start", lambda: self.reloads() > 0)
            self.until("HAProxy to respond", lambda: bool(self.ask()))

    def reload_command(self) -> str:
        """Return a shell command that starts HAProxy or reloads it seamlessly."""
        pid, sock = self.haproxy_pid_file, self.folder / "haproxy.sock"
        over = f"$(test -s {pid} && echo -x {sock} -sf $(cat {pid}))"
        return f"{self.haproxy} -D -q -f {self.config} -p {pid} {over}"

    def ask(self, host: str = "127.0.0.1") -> str:
        """Send a request through HAProxy and return the name of the backend."""
        url = f"http://127.0.0.1:{self.port}/"
        request = urllib.request.Request(url, headers={"Host": host})
        with urllib.request.urlopen(request, timeout=5) as response:
            return response.read().decode().strip()

    def kill(self, name: str) -> None:
        """Kill a backend process."""
        process = self._processes.pop(name)
        process.kill()
        process.wait()

    def reloads(self) -> int:
        """Return how many times the reload command has succeeded."""
        return self.log_of("template").count("ran ")

    def runtime_updates(self) -> int:
        """Return how many changes HAProxy has received without a reload."""
        return self.log_of("template").count(", no reload")

    def log_of(self, name: str) -> str:
        """Return the output of a process so far."""
        return (self.folder / f"{name}.log").read_text(errors="replace")

    def mark(self, path: Path | None = None) -> Mark:
        """Record the current state for a later call to ``wait_for_change``."""
        path, counts = path or self.config, (self.reloads(), self.runtime_updates())
        return Mark(path, path.read_text(), *counts, time.monotonic())

    def wait_for_haproxy(self, mark: Mark) -> None:
        """Wait until HAProxy has been updated or reloaded."""
        before = mark.reloads + mark.runtime_updates
        self.until(
            "HAProxy's update", lambda: self.reloads() + self.runtime_updates() > before
        )

    def wait_for_change(self, mark: Mark) -> str:
        """Wait until the file has changed and is loaded, then return its contents."""
        self.until("a file update", lambda: mark.path.read_text() != mark.text)
        if self.haproxy:
            self.wait_for_haproxy(mark)
        return mark.path.read_text()

    def start(
        self, name: str, command: list[str], environment: dict[str, str] | None = None
    ) -> None:
        """Start a process that logs to a file and is stopped with the demo."""
        with (self.folder / f"{name}.log").open("wb") as log:
            self._processes[name] = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env={**os.environ, **(environment or {})},
                # Only the demo receives Ctrl-C, so it can stop the processes in order.
                start_new_session=True,
            )

    def until(self, what: str, is_reached: Callable[[], bool]) -> None:
        """Wait until a condition is true. Raise ``DemoError`` on a timeout."""
        deadline = time.monotonic() + max(START_S, CHANGE_S)
        while time.monotonic() < deadline:
            for name, process in self._processes.items():
                if process.poll() is not None:
                    text = self.log_of(name)[-2000:]
                    raise DemoError(f"{name} exited unexpectedly:\n{text}")
            with contextlib.suppress(OSError):
                if is_reached():
                    return
            time.sleep(0.005)
        raise DemoError(f"timed out waiting for {what}")

    def stop(self) -> None:
        """Stop the processes in reverse start order and delete the directory."""
        for process in reversed(self._processes.values()):
            process.terminate()
            try:
                process.wait(STOP_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self._stop_haproxy()
        self._processes.clear()
        shutil.rmtree(self.folder, ignore_errors=True)

    def _stop_haproxy(self) -> None:
        with contextlib.suppress(OSError, ValueError):
            pid = int(self.haproxy_pid_file.read_text())
            self.haproxy_pid_file.unlink()
            os.kill(pid, signal.SIGTERM)


def say(text: str) -> None:
    """Print the heading of a demo step."""
    print(f"\n==> {text}", flush=True)


def show_change(scene: Scene, mark: Mark) -> None:
    """Wait for the next configuration and print the difference."""
    # HAProxy gets its servers before their file has been checked and written.
    (scene.wait_for_haproxy if scene.haproxy else scene.wait_for_change)(mark)
    took = time.monotonic() - mark.time
    new = scene.wait_for_change(mark)
    lines = difflib.unified_diff(
        mark.text.splitlines(), new.splitlines(), "before", "after", lineterm="", n=2
    )
    print("\n".join(lines))
    if scene.haproxy:
        reloads = scene.reloads() - mark.reloads
        say(f"HAProxy was updated after {took * 1000:.0f} ms; reloads: {reloads}")
    else:
        say(f"the file was updated after {took * 1000:.0f} ms")


def show_traffic(scene: Scene) -> None:
    """Send a few requests through HAProxy and print which backends served them."""
    if scene.haproxy:
        backends = sorted({scene.ask() for _ in range(12)})
        say(f"12 requests through HAProxy were served by {', '.join(backends)}")


def show_host(scene: Scene) -> None:
    """Send a request for the new host name, and print the result."""
    if scene.haproxy:
        try:
            say(f"a request for {NEW_HOST} was served by {scene.ask(NEW_HOST)}")
        except urllib.error.HTTPError as error:
            error.close()
            say(f"a request for {NEW_HOST} got status {error.code}")


def show_bad_key(scene: Scene) -> None:
    """Break the timeouts, and show that a failed instance is still removed."""
    if scene.haproxy:
        say("writing KV haproxy/timeouts/server = soon, which HAProxy rejects")
        scene.put("kv/haproxy/timeouts/server", "soon")
    else:
        say("deleting KV haproxy/timeouts/, which the template requires")
        http("DELETE", f"{scene.agent_url}/v1/kv/haproxy/timeouts/?recurse")
    held = "keeping the last good value of keys below haproxy/timeouts/"
    scene.until("the key to be held", lambda: held in scene.log_of("template"))
    say(f"the tool is {held}; killing web-3")
    mark = scene.mark()
    scene.kill("web-3")
    show_change(scene, mark)
    show_traffic(scene)


def play(scene: Scene) -> None:
    """Run the steps of the demo."""
    if not scene.haproxy:
        say(
            "HAProxy is not installed, so the demo shows only how its configuration "
            f"files change.\n    To also see requests and reloads, {INSTALL_HAPROXY}."
        )
    say("starting a pyconsul agent")
    scene.start_agent()
    say(f"the agent is the leader and is listening on {scene.agent_url}")
    say(f"starting and registering {', '.join(BACKENDS)}, each with an HTTP check")
    scene.start_backends()
    scene.set_timeouts()
    say("starting pyconsul-template")
    scene.start_template()
    print(scene.config.read_text())
    show_traffic(scene)

    node = json.loads(http("GET", f"{scene.agent_url}/v1/catalog/nodes"))[0]["Node"]
    rule = {"Service": "web", "Node": node, "ServiceID": "web-3", "Drain": True}
    for step, flag, method in (
        ("draining", "enable", "PUT"),
        ("resuming", "disable", "DELETE"),
    ):
        command = f"pyconsul maint -{flag} -node={node} -service=web-3"
        say(f"{step} web-3, as `{command}` does from any host")
        mark = scene.mark()
        http(method, f"{scene.agent_url}/v1/override/web-3", json.dumps(rule).encode())
        show_change(scene, mark)
        show_traffic(scene)

    show_host(scene)
    say(f"web-1 requests the host name {NEW_HOST} with a tag")
    mark = scene.mark(scene.hosts)
    scene.register("web-1", NEW_HOST)
    show_change(scene, mark)
    show_host(scene)

    say("killing web-2; its health check will fail within two seconds")
    mark = scene.mark()
    scene.kill("web-2")
    show_change(scene, mark)
    show_traffic(scene)

    say("writing KV haproxy/timeouts/server = 90s, which needs a reload")
    mark = scene.mark()
    scene.put("kv/haproxy/timeouts/server", "90s")
    show_change(scene, mark)
    show_traffic(scene)

    show_bad_key(scene)


def main() -> int:
    """Run the demo and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--keep", action="store_true", help="keep running after the demo until Ctrl-C"
    )
    options = parser.parse_args()
    # The shell might be configured for a real cluster; the demo uses its own agent.
    for name in [name for name in os.environ if name.startswith("CONSUL_")]:
        del os.environ[name]
    # A shell starts background jobs with SIGINT ignored, so install a handler.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    try:
        with Scene() as scene:
            play(scene)
            if options.keep:
                say(f"still running at {scene.agent_url}; press Ctrl-C to stop")
                signal.pause()
    except DemoError as error:
        print(f"demo: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        say("stopped everything")
        return 130
    say("done; everything is stopped")
    return 0


if __name__ == "__main__":
    sys.exit(main())
