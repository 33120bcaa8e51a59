"""An agent of pyconsul or Consul with ACLs, for testing the manual's policies."""

import json
import re
import signal
import uuid
from contextlib import contextmanager

import pytest
from foreign import running
from polling import eventually
from real_consul import NewConsul, RealConsul, needs_consul, needs_new_consul
from running_agent import RunningAgent

from pyconsul_client.oneshot import request
from pyconsul_client.options import resolve

KINDS = [
    RunningAgent,
    pytest.param(RealConsul, marks=needs_consul),
    pytest.param(NewConsul, marks=needs_new_consul),
]
MANAGEMENT = str(uuid.uuid4())
ACL = (
    '-hcl=acl { enabled = true default_policy = "deny" '
    f'tokens {{ master = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}'
)


def example(page, language):
    """Return the first code block of a page in that language."""
    return re.search(f"```{language}\n(.*?)```", page.read_text(), re.DOTALL)[1]


class AclAgent:
    """A context manager; ``token`` has the policy that ``page`` documents."""

    def __init__(self, kind, folder, page):
        self.agent = kind(folder, "-dev", ACL)
        self.address = f"127.0.0.1:{self.agent.ports['http']}"
        self._folder, self._page = folder, page

    def __enter__(self):
        try:
            eventually(lambda: self.call("PUT", "acl/policy", {"Name": "ready"}))
            eventually(lambda: self.call("GET", "health/service/consul?passing"))
            self.token = self.new_token(example(self._page, "hcl"))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self.agent.stop(signal.SIGKILL)

    def call(self, method, path, body=b""):
        """Send a request as the operator; return ``None`` unless it succeeds."""
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        options = resolve({}, address=self.address, token=MANAGEMENT)
        status, _, reply = request(method, f"/v1/{path}", data, options=options)
        return json.loads(reply) if status == 200 else None

    def new_token(self, rules):
        policy = {"Name": uuid.uuid4().hex, "Rules": rules}
        link = {"ID": self.call("PUT", "acl/policy", policy)["ID"]}
        return self.call("PUT", "acl/token", {"Policies": [link]})["SecretID"]

    @contextmanager
    def running(self, command, *words):
        """Run a ``pyconsul`` command; the process's ``log()`` returns its output."""
        log = self._folder / f"{uuid.uuid4().hex}.log"
        flags = f"-http-addr={self.address}", f"-token={self.token}"
        argv = *RunningAgent.PROGRAM, *command.split(), *flags, *words
        with running(log, *argv, cwd=".") as process:
            process.log = log.read_text
            yield process
