"""Start agents and services from tests that run in Windows Python."""

import contextlib
import json
import socket
import subprocess
import sys
import time
import urllib.request
from functools import partial

import polling
import win32service

PYCONSUL = (sys.executable, "-m", "pyconsul.cli.main")
_direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def free_ports(count):
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for sock in sockets:
            sock.bind(("127.0.0.1", 0))
        return [sock.getsockname()[1] for sock in sockets]


until = partial(polling.until, seconds=90, ignored=OSError, pause=0.1)


def run(*arguments):
    return subprocess.run(
        [*PYCONSUL, *arguments],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=100,
    )


class Agent:
    """An agent's configuration file and its HTTP API."""

    def __init__(self, directory, **settings):
        names = ("http", "dns", "serf_lan", "serf_wan", "server", "grpc")
        self.ports = dict(zip(names, free_ports(len(names)), strict=True))
        self.address = f"127.0.0.1:{self.ports['http']}"
        self.directory = directory
        self.file = directory / "agent config.json"
        self.settings = {
            "node_name": "windows",
            "bind_addr": "127.0.0.1",
            "ports": self.ports | {"grpc_tls": -1},
        }
        self.configure(**settings)
        self.arguments = ["agent", f"-config-file={self.file}"]

    def configure(self, **settings):
        self.settings |= settings
        self.directory.mkdir(exist_ok=True)
        self.file.write_text(json.dumps(self.settings))

    def request(self, method, path, body=None):
        data = None if body is None else json.dumps(body).encode()
        url = f"http://{self.address}{path}"
        request = urllib.request.Request(url, data, method=method)
        with _direct.open(request, timeout=30) as response:
            return json.loads(response.read() or "null")

    def get(self, path):
        return self.request("GET", path)

    def put(self, path, body=None):
        return self.request("PUT", path, body)

    def output(self):
        return (self.directory / "output").read_text("utf-8")

    @contextlib.contextmanager
    def running(self, *flags, env=None):
        with (self.directory / "output").open("wb") as output:
            self.process = subprocess.Popen(
                [*PYCONSUL, *self.arguments, *flags],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=env,
            )
        try:
            until(lambda: "running!" in self.output() or self.process.poll())
            assert self.process.poll() is None, self.output()
            yield self
        finally:
            self.process.kill()
            self.process.wait()
            print(self.output())
        assert "Traceback" not in self.output()


class Service:
    """A Windows service that runs a command line without a wrapper."""

    def __init__(self, name, argv):
        self.name = name
        self._manager = win32service.OpenSCManager(
            None, None, win32service.SC_MANAGER_ALL_ACCESS
        )
        self._handle = win32service.CreateService(
            *(self._manager, name, name, win32service.SERVICE_ALL_ACCESS),
            win32service.SERVICE_WIN32_OWN_PROCESS,
            win32service.SERVICE_DEMAND_START,
            win32service.SERVICE_ERROR_NORMAL,
            *(subprocess.list2cmdline(argv), None, 0, None, None, None),
        )

    def status(self):
        return win32service.QueryServiceStatusEx(self._handle)

    def is_stopped(self):
        return self.status()["CurrentState"] == win32service.SERVICE_STOPPED

    def start(self):
        win32service.StartService(self._handle, None)

    def stop(self):
        """Stop the service, and return as soon as it reports that it has stopped."""
        win32service.ControlService(self._handle, win32service.SERVICE_CONTROL_STOP)
        deadline = time.monotonic() + 60
        while not self.is_stopped():
            assert time.monotonic() < deadline
            time.sleep(0.005)

    def close(self):
        if not self.is_stopped():
            self.stop()
        win32service.DeleteService(self._handle)
        win32service.CloseServiceHandle(self._handle)
        win32service.CloseServiceHandle(self._manager)
