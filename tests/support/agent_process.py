"""Run an ``agent`` command line as a host of ``pyconsul.testing``.

That package's own hosts call the agent's code directly. End-to-end tests also need the
command's flags, signals and exit status, network namespaces, and Consul in its place.
"""

import http.client
import json
import os
import subprocess
import sys
import weakref
from contextlib import closing
from pathlib import Path
from tempfile import gettempdir
from uuid import uuid4

from pyconsul.testing.handles import Agent
from pyconsul.testing.settings import Spec
from pyconsul_client.errors import ApiError, TransportError


class _Handle(Agent):
    def request(self, method, path, body=None):
        try:
            status, result = self._host.request(method, path, body)[:2]
        except (OSError, http.client.HTTPException) as error:
            raise TransportError(repr(error)) from error
        if status != 200:
            raise ApiError(status, str(result))
        return result


class AgentProcess:
    """The base of ``RunningAgent`` and ``Node``, which define ``connection``."""

    PROGRAM = (sys.executable, "-m", "pyconsul.cli.main")
    management_token = ""
    """The token of the test's own requests, if the agent has ACLs."""
    process = None

    def __init__(self, name, log):
        self.log, self._clock = log, Path(gettempdir(), f"clock-{uuid4()}")
        weakref.finalize(self, self._clock.unlink, missing_ok=True)
        self._clock.write_bytes(bytes(8))
        spec = Spec(name=name, flags=(), ports={}, log=str(log), election_s=0)
        self._handle = _Handle(self, spec, server=False)
        self.step_clock = self._handle.step_clock

    def _launch(self, argv):
        environ = os.environ | {"PYCONSUL_TEST_CLOCK": str(self._clock)}
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(argv, stdout=log, stderr=log, env=environ)

    def update(self, spec):
        """Write the clock offset, which ``program_server.py`` maps into the agent."""
        assert not self.running or self.process._forked, "the agent was not forked"
        with self._clock.open("r+b") as file:
            file.write(round(spec.clock_offset_s * 1e9).to_bytes(8, signed=True))

    def problem(self, name):
        return "" if self.running else "it has exited"

    @property
    def running(self):
        return self.process is not None and self.process.poll() is None

    def request(self, method, path, body=None, timeout=10.0):
        """Return the status, the body (decoded if it is JSON) and the headers."""
        data = body if isinstance(body, bytes | None) else json.dumps(body)
        token = self.management_token
        sent = {"X-Consul-Token": token} if token else {}
        with closing(self.connection(timeout)) as connection:
            connection.request(method, path, data, sent)
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
        headers = {name.lower(): value for name, value in response.getheaders()}
        is_json = text and "json" in headers.get("content-type", "")
        return response.status, json.loads(text) if is_json else text, headers

    def _succeed(self, method, path, body=None):
        status, result = self.request(method, path, body)[:2]
        assert status == 200, (self._handle.name, path, status, result)
        return result

    def get(self, path):
        return self._succeed("GET", path)

    def put(self, path, body=None):
        return self._succeed("PUT", path, body)

    def eventually(self, path, right, seconds=60.0):
        """Repeat a GET until ``right`` accepts its body, and return that body."""
        try:
            return self._handle.wait_for(path, right, seconds)
        except (TimeoutError, RuntimeError) as error:
            raise AssertionError(error) from error

    def output(self):
        return self.log.read_text(errors="replace") if self.log.exists() else ""
