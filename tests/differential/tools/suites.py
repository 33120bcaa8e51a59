"""A release or the original programs, with the agents that their runs share."""

import contextlib
import functools
import itertools
import os
import re
import signal
import subprocess
import threading

from deployment import releases
from polling import eventually
from running_agent import RunningAgent
from secured_agent import ACL, MANAGEMENT

CHECKOUT = "checkout"
ORIGINAL = "original"
_VERSIONS = {releases.RELEASES[v]: v for v in ("0.3", "0.4", "0.5", releases.PREVIOUS)}
REFERENCES = (*_VERSIONS, ORIGINAL)
"""The suites whose recordings are in the repository."""

_ORIGINALS = {
    "pyconsul": "CONSUL_NEW",
    "pyconsul-template": "CONSUL_TEMPLATE",
    "envconsul": "CONSUL_ENVCONSUL",
}
_SERVER = ("-server", "-bootstrap", "-hcl=performance { raft_multiplier = 1 }")
_EXEC = "-hcl=disable_remote_exec = false"
_AGENT_FLAGS = {
    "secured": (*_SERVER, ACL),
    "secured-client": (ACL, '-hcl=acl { token_ttl = "1s" policy_ttl = "1s" }'),
    "open": (*_SERVER, _EXEC),
    "open-client": (_EXEC,),
    "destination": (*_SERVER, "-datacenter=dc2"),
    "short-tombstones": (*_SERVER, ACL),
}
# No setting shortens the 15 minutes for which a server keeps its tombstones.
_SHORT_TOMBSTONES = """\
from pyconsul.cli.main import program
from pyconsul.endpoints.leader import tombstone_gc
tombstone_gc.TOMBSTONE_TTL_S = tombstone_gc.GRANULARITY_S = 0.5
program()
"""


class Agent(RunningAgent):
    def __init__(self, program, directory, flags, node):
        self.PROGRAM = program
        self.management_token = MANAGEMENT if ACL in flags else ""
        super().__init__(directory, *flags, f"-data-dir={directory / node}", node=node)
        self.address = f"127.0.0.1:{self.ports['http']}"

    def _finish_start(self):
        """Also wait for the node's health check, which a session needs."""
        super()._finish_start()
        path = f"/v1/health/node/{self.node}"
        eventually(lambda: "passing" in str(self.request("GET", path)))


class Suite(contextlib.ExitStack):
    """The programs of the checkout, of a commit, or of HashiCorp."""

    def __init__(self, name, root):
        super().__init__()
        self.name = name
        self.root = root.resolve() / name
        self.root.mkdir(parents=True)
        self._agents = {}
        self._locks = {kind: threading.Lock() for kind in _AGENT_FLAGS}
        self._numbers = itertools.count()

    def command(self, *words):
        if self.name == CHECKOUT:
            return releases.Programs().command(words)
        if self.name != ORIGINAL:
            return releases.install(self.name).command(words)
        variable = _ORIGINALS[words[0]]
        assert os.environ.get(variable), f"recording the original needs {variable}"
        return [os.path.abspath(os.environ[variable]), *words[1:]]

    @functools.cached_property
    def version(self):
        """The name by which exemptions refer to this suite, such as ``0.4``."""
        if self.name in REFERENCES:
            return _VERSIONS.get(self.name, ORIGINAL)
        text = subprocess.check_output(
            self.command("envconsul", "-version"), text=True, stderr=subprocess.STDOUT
        )
        return re.search(r"\d+\.\d+", text)[0]

    def shared_agent(self, kind):
        with self._locks[kind]:
            if kind not in self._agents:
                self._agents[kind] = self.start_agent(kind)
                self.callback(self._agents[kind].stop, signal.SIGKILL)
            return self._agents[kind]

    def start_agent(self, kind):
        program, flags = self.command("pyconsul"), [*_AGENT_FLAGS[kind]]
        if kind == "short-tombstones":
            program = self.command("python", "-c", _SHORT_TOMBSTONES)
        if kind.endswith("-client"):
            server = self.shared_agent(kind.removesuffix("-client"))
            flags.append(f"-retry-join=127.0.0.1:{server.ports['serf_lan']}")
        flags += [
            "-hcl=disable_update_check = true",
            "-hcl=ports { grpc_tls = -1 }",
            "-hcl=limits { http_max_conns_per_client = 1000 }",
        ]
        return Agent(program, self.root, flags, f"{kind}-{next(self._numbers)}")
