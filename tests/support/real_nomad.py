"""A real Nomad agent on loopback, for tests."""

from __future__ import annotations

import json
import os
import shutil
import signal
import ssl
import subprocess
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from foreign import showing
from polling import eventually
from running_agent import free_port

needs_nomad = pytest.mark.skipif(
    shutil.which("nomad") is None, reason="nomad is missing"
)

# By default, Nomad checks for updates and queries cloud metadata addresses.
CONFIG = """
data_dir             = "{folder}"
bind_addr            = "127.0.0.1"
disable_update_check = true
leave_on_terminate   = true

ports {{
  http = {http}
  rpc  = {rpc}
  serf = {serf}
}}

client {{
  network_interface = "lo"
  options {{
    "driver.allowlist"     = "raw_exec"
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,cni,bridge"
  }}
}}

plugin "raw_exec" {{
  config {{
    enabled = true
  }}
}}

consul {{
  address = "127.0.0.1:{consul}"
  token   = "{token}"
}}
"""


class Nomad:
    """A server and client in one process."""

    def __init__(
        self,
        folder: Path,
        consul: int,
        extra: str = "",
        tls: ssl.SSLContext | None = None,
        consul_token: str = "",
    ) -> None:
        """``consul`` is the port of its Consul; ``extra`` is more configuration."""
        self.folder = folder / "nomad"
        self.port = free_port()
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.port}"
        self.token = ""
        self._tls = tls
        config = folder / "nomad.hcl"
        ports = {"http": self.port, "rpc": free_port(), "serf": free_port()}
        text = CONFIG.format(
            folder=self.folder, consul=consul, token=consul_token, **ports
        )
        config.write_text(text + extra)
        self.log = folder / "nomad.log"
        with open(self.log, "wb") as log:
            self.process = subprocess.Popen(
                ["nomad", "agent", "-dev", f"-config={config}"],
                stdout=log,
                stderr=subprocess.STDOUT,
                # Ignore the developer's own proxy and token.
                env={"PATH": os.environ["PATH"], "HOME": str(folder)},
            )

    def ask(self, method: str, path: str, body: Any = None) -> Any:
        """Return the decoded response; raises ``OSError`` for an error status."""
        data = None if body is None else json.dumps(body).encode()
        url = f"{self.url}/v1/{path}"
        request = urllib.request.Request(
            url, data, {"X-Nomad-Token": self.token}, method=method
        )
        with urllib.request.urlopen(request, timeout=20, context=self._tls) as reply:
            return json.loads(reply.read() or "null")

    def eventually(self, path: str, right: Callable[[Any], Any]) -> Any:
        """Repeat a request until ``right`` accepts the response, and return it."""
        with showing(self.log):
            return eventually(lambda: self.ask("GET", path), right)

    def stop(self) -> None:
        """Stop the agent."""
        self.process.send_signal(signal.SIGINT)
        try:
            self.process.wait(20)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
