"""A ``secure-init`` cluster, and an operator's shell that runs the manual's blocks."""

import contextlib
import os
import re
import shutil
import subprocess
import textwrap

import polling
from cluster import Loopback
from deployment.processes import Node, Process
from deployment.releases import Programs
from typed_docs import ROOT

from pyconsul_client.errors import ClientError

TIMINGS = """
performance { raft_multiplier = 2, leave_drain_time = "10ms" }
autopilot { server_stabilization_time = "1s", last_contact_threshold = "2s" }
retry_interval = "1s"
retry_interval_wan = "1s"
"""
LOG_LINES = 100
"""The lines of each agent's log that a failed test prints."""
# The shell passes each call to the test, which forks the program to save CPU time.
_PRELUDE = r"""
set -e -o pipefail
exec 3>&1 4<&0
pyconsul() {

  printf '%s\0' "$@" > .arguments; env -0 > .environ
  echo call >&3; read -u 4; cat .stdout
}
"""


def page_blocks(page, language="sh"):
    """Return the code blocks of a guide, including those within list items."""
    text = (ROOT / page).read_text("utf-8")
    found = re.findall(rf"^ *```{language}\n(.*?)^ *```$", text, re.M | re.S)
    return [textwrap.dedent(block) for block in found]


def until(function):
    """Return the first true result of a function, whose requests may fail at first."""
    return polling.until(function, "a result", 60, (ClientError, OSError), 0.05)


def _replace(source, target):
    """Copy a file atomically, because a starting agent might be reading it."""
    os.replace(shutil.copy2(source, f"{target}.new"), target)


class SecureSite(contextlib.ExitStack):
    """Replaces the manual's addresses, such as 10.0.0.1, with loopback addresses."""

    def __init__(self, root):
        super().__init__()
        self.root, self.nodes = root, []
        self._network = Loopback()
        self._environ = {"PATH": os.environ["PATH"], "HOME": str(root)}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self._shell = self.enter_context(
            subprocess.Popen(["bash"], cwd=root, env=self._environ, **pipes)
        )
        self._send(_PRELUDE)

    def __exit__(self, kind, error, traceback):
        for node in self.nodes if isinstance(error, Exception) else ():
            lines = node.log.splitlines()[-LOG_LINES:]
            print(f"--- log of {node.name} at {node.ip}", *lines, sep="\n")
        return super().__exit__(kind, error, traceback)

    def local(self, text):
        def replace(found):
            return self._network.add(int(found[1] + found[2]))[0]

        return re.sub(r"(?<![.\d])10\.([01])\.0\.(\d)\b", replace, text)

    def type(self, text):
        """Run commands, which must succeed, and return their output."""
        (self.root / ".block").write_text(self.local(text))
        self._send(". ./.block > .output < /dev/null; echo done")
        while (event := self._shell.stdout.readline()) == "call\n":
            self._run_call()
            self._send("")
        assert event == "done\n", text
        return (self.root / ".output").read_text()

    def _send(self, line):
        print(line, file=self._shell.stdin, flush=True)

    def _run_call(self):
        words, variables = (
            (self.root / name).read_text().split("\0")[:-1]
            for name in (".arguments", ".environ")
        )
        done = subprocess.run(
            Programs().command(["pyconsul", *words]),
            cwd=self.root,
            env=dict(variable.split("=", 1) for variable in variables),
            input="",
            capture_output=True,
            text=True,
        )
        (self.root / ".stdout").write_text(done.stdout)
        assert done.returncode == 0, (words[:3], done.stdout, done.stderr)

    @property
    def token(self):
        return (self.root / "shops/keep/management.token").read_text().strip()

    def start(self, address, folder="server-{}", *flags):
        """Copy a generated directory to a new machine, and start its agent."""
        ip, name = self.local(address), address.replace(".", "-")
        words = ["pyconsul", "agent", "-config-dir=config", "-data-dir=data"]
        words += [f"-node={name}", f"-bind={ip}", f"-client={ip}", f"-hcl={TIMINGS}"]
        process = Process(
            self.root / name, [*words, *flags], self._environ, Programs(), name
        )
        node = Node(process, ip, server="server" in folder, token=self.token)
        node.source = self.root / "shops" / folder.format(ip)
        shutil.copytree(node.source, node.config)
        self.nodes.append(node)
        self.callback(process.close)
        process.start()
        return node

    def copy_files(self):
        for node in self.nodes:
            shutil.copytree(
                node.source, node.config, copy_function=_replace, dirs_exist_ok=True
            )
            node.token = self.token

    def lose_disk(self, node):
        node.process.close()
        shutil.rmtree(node.process.directory / "data")

    def wait(self):
        """Wait until every running agent can write."""
        for node in self.nodes:
            if node.running:
                until(lambda node=node: node.request("PUT", "/v1/kv/ready", b""))
