"""Vault demo: an application gets a rotated credential while everything keeps running.

Vault issues short-lived ACL tokens for a pyconsul agent. pyconsul-template renews the
lease, replaces the token before its maximum TTL, and signals the application.
Everything listens on free ports of 127.0.0.1 and stops at the end.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
import uuid
from collections.abc import Callable, Generator
from pathlib import Path

from run import free_ports, say

from pyconsul.testing import run_agent

TTL_S, MAX_TTL_S = 6, 14
TIMEOUT_S = 60.0
TEMPLATE = '{{ with secret "consul/creds/shop" }}{{ .Data.token }}{{ end }}'


@contextlib.contextmanager
def running(
    command: list[str], directory: Path, **environment: str
) -> Generator[subprocess.Popen[bytes]]:
    """Run a program without the shell's variables; its output goes to a log file."""
    with (directory / f"{Path(command[0]).name}.log").open("wb") as log:
        process = subprocess.Popen(
            command,
            cwd=directory,
            env={"PATH": os.environ["PATH"], "HOME": str(directory), **environment},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        yield process
    finally:
        process.terminate()
        process.wait()


def until(what: str, is_reached: Callable[[], object]) -> None:
    """Wait until a condition is true; an ``OSError`` counts as false."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if is_reached():
                return
        time.sleep(0.1)
    sys.exit(f"demo: timed out waiting for {what}")


def put(url: str, token: str, /, **body: object) -> bool:
    """Send a PUT request to Vault."""
    data, headers = json.dumps(body).encode(), {"X-Vault-Token": token}
    request = urllib.request.Request(url, data, headers, method="PUT")
    urllib.request.urlopen(request, timeout=10).close()
    return True


def render(directory: Path, consul_url: str, **vault: str) -> None:
    """Run the application under pyconsul-template until its token has been rotated."""
    application = [sys.executable, str(Path(__file__).with_name("vault_app.py"))]
    template = {"contents": TEMPLATE, "syntax": "gotemplate", "perms": "0600"}
    settings = {
        "log_level": "debug",
        "template": [{**template, "destination": "token"}],
        "exec": {"command": [*application, consul_url], "reload_signal": "SIGHUP"},
    }
    (directory / "template.json").write_text(json.dumps(settings))
    program = str(Path(sys.executable).with_name("pyconsul-template"))
    log = directory / "pyconsul-template.log"
    shown: list[str] = []

    def has_rotated() -> bool:
        for line in log.read_text().split("\n")[len(shown) : -1]:
            shown.append(line)
            if line.startswith("app "):
                print(line, flush=True)
            elif any(word in line for word in ("renewed", "wrote", "[WARN]", "[ERR]")):
                print(f"pyconsul-template: {line.partition('] ')[2]}", flush=True)
        return len({line for line in shown if line.endswith("accepted")}) >= 2

    with running([program, "-config=template.json"], directory, **vault) as process:
        until("a second credential", has_rotated)
        say(f"the credential was rotated; pyconsul-template is still PID {process.pid}")


def main() -> None:
    """Run the demo."""
    if shutil.which("vault") is None:
        print("Vault is not installed. Put the vault program on PATH to run this demo.")
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    management, root = str(uuid.uuid4()), secrets.token_hex(16)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    server = ["vault", "server", "-dev", f"-dev-listen-address={address}"]
    say("starting a pyconsul agent with ACLs, and a Vault dev server")
    with (
        tempfile.TemporaryDirectory(prefix="pyconsul-demo-") as name,
        run_agent(token=management) as agent,
        running(server, Path(name), VAULT_DEV_ROOT_TOKEN_ID=root),
    ):
        api = f"http://{address}/v1"
        until("Vault", lambda: put(f"{api}/sys/mounts/consul", root, type="consul"))
        put(f"{api}/consul/config/access", root, address=agent.url, token=management)
        role = {"service_identities": ["shop"], "ttl": TTL_S, "max_ttl": MAX_TTL_S}
        put(f"{api}/consul/roles/shop", root, **role)
        say(f"Vault issues ACL tokens for {TTL_S} s, renewable up to {MAX_TTL_S} s")
        say(f"starting the application with the template\n    {TEMPLATE}\n")
        render(Path(name), agent.url, VAULT_ADDR=f"http://{address}", VAULT_TOKEN=root)


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        main()
