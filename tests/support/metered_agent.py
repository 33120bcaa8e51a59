"""A server that ``secure-init`` configured, with all listeners on, under a memory cap.

As a program, this module is ``pyconsul`` with a probe on its event loop. The probe
measures CPU time instead of wall time, so that a busy machine does not distort it.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import dataclasses
import http.client
import json
import os
import re
import resource
import signal
import ssl
import subprocess
import sys
import time
from pathlib import Path

import polling
from cpu_speed import slowdown

MEMORY_CAP = 1 << 30
"""The limit of the agent's data segment, which includes the stacks of its threads."""
_REPORT = "PYCONSUL_TEST_STALL_FILE"


@dataclasses.dataclass
class Cost:
    """What the agent used while ``MeteredAgent.measure`` was active.

    The times are divided by the slowdown of the agent's core.
    """

    cpu_s: float = 0.0
    stall_s: float = 0.0
    """The most CPU time between two runs of a timer on the agent's event loop."""
    growth_mib: float = 0.0
    """The peak resident memory minus the resident memory at the start."""


class MeteredAgent:
    """A single server with ACLs, mTLS and gossip encryption, on free ports."""

    def __init__(self, folder: Path) -> None:
        from running_agent import free_port

        from pyconsul.config.model import Ports

        names = [field.name for field in dataclasses.fields(Ports)]
        # The other fields are ranges from which the agent assigns ports to proxies.
        self.ports = {name: free_port() for name in names if "_port" not in name}
        program = [sys.executable, "-m", "pyconsul.cli.main"]
        init = [*program, "secure-init", f"-dir={folder}/dc1", "127.0.0.1"]
        subprocess.run(init, check=True, capture_output=True)
        self._keep, server = folder / "dc1/keep", folder / "dc1/server-127.0.0.1"
        (server / "z.json").write_text(json.dumps({"ports": self.ports}))
        self.token = (self._keep / "management.token").read_text().strip()
        settings = (server / "pyconsul.hcl").read_text()
        self.gossip_key = re.search(r'(?m)^encrypt *= *"(.*)"', settings)[1]
        self.log, self._report = folder / "agent.log", folder / "stall"
        flags = [f"-config-dir={server}", f"-data-dir={folder}/data"]
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, __file__, "agent", *flags],
                stdout=log,
                stderr=log,
                env=os.environ | {_REPORT: str(self._report)},
            )
        try:
            self._until(lambda: self.request("PUT", "/v1/kv/ready", b"1")[0] == 200)
        except BaseException:
            self.stop()
            raise

    def _until(self, ready):
        polling.until(ready, self.log.read_text, 90, OSError, 0.002, self.process)

    def stop(self) -> None:
        """End the agent."""
        self.process.kill()
        self.process.wait()

    def request(self, method: str, path: str, body: bytes | None = None):
        """Return the status and body of a request with the management token."""
        link = http.client.HTTPConnection("127.0.0.1", self.ports["http"], timeout=60)
        with contextlib.closing(link):
            link.request(method, path, body, {"X-Consul-Token": self.token})
            response = link.getresponse()
            return response.status, response.read()

    def raft_state(self) -> tuple[str, str]:
        """Return the server's Raft role and term."""
        raft = json.loads(self.request("GET", "/v1/agent/self")[1])["Stats"]["raft"]
        return raft["state"], raft["term"]

    def tls(self, *, has_certificate: bool, alpn: str = "") -> ssl.SSLContext:
        """Return a TLS context with the administrator's certificate or with none."""
        context = ssl.create_default_context(cafile=self._keep / "tls/ca.pem")
        context.check_hostname = False
        if has_certificate:
            files = self._keep / "tls"
            context.load_cert_chain(files / "cert.pem", files / "key.pem")
        if alpn:
            context.set_alpn_protocols([alpn])
        return context

    @contextlib.contextmanager
    def measure(self):
        """Yield a ``Cost``, which is filled in when the block ends."""
        cost, (cpu_before, _, slowdown_before) = Cost(), self._probe()
        Path(f"/proc/{self.process.pid}/clear_refs").write_text("5")  # Resets VmHWM.
        before = self._memory_mib("VmRSS")
        yield cost
        cpu_s, stall_s, slowdown_after = self._probe()
        factor = max(slowdown_before, slowdown_after)
        cost.cpu_s, cost.stall_s = (cpu_s - cpu_before) / factor, stall_s / factor
        cost.growth_mib = self._memory_mib("VmHWM") - before

    def _memory_mib(self, field: str) -> float:
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(re.search(rf"{field}:\s*(\d+)", status)[1]) / 1024

    def _probe(self) -> list[float]:
        self._report.unlink(missing_ok=True)
        self.process.send_signal(signal.SIGUSR2)
        self._until(self._report.exists)
        return json.loads(self._report.read_text())


class _Probe:
    """Reports the CPU time, longest stall and slowdown at each SIGUSR2."""

    def __init__(self) -> None:
        self._last = self._longest = 0.0
        self._is_asked = False
        signal.signal(signal.SIGUSR2, self._on_signal)

    def _on_signal(self, *_: object) -> None:
        self._is_asked = True
        if not self._last:
            self._last = time.thread_time()
            asyncio.get_running_loop().call_soon_threadsafe(self._tick)

    def _tick(self) -> None:
        now = time.thread_time()
        self._longest, self._last = max(self._longest, now - self._last), now
        if self._is_asked:
            # Freed memory of an earlier input would hide the growth of the next one.
            with contextlib.suppress(AttributeError):  # Only glibc has the function.
                ctypes.CDLL(None).malloc_trim(0)
            report = Path(os.environ[_REPORT])
            draft = report.with_suffix(".new")
            draft.write_text(
                json.dumps([time.process_time(), self._longest, slowdown()])
            )
            self._is_asked, self._longest = False, 0.0
            self._last = time.thread_time()
            draft.replace(report)
        asyncio.get_running_loop().call_later(0.001, self._tick)


if __name__ == "__main__":
    from pyconsul.cli.main import main

    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_CAP, MEMORY_CAP))
    _Probe()
    main()
