"""The Vault demo's application: it uses the token in ``./token``, reread on SIGHUP."""

from __future__ import annotations

import json
import os
import signal
import sys
import urllib.request
from pathlib import Path


def main() -> None:
    """Call the agent at the URL in the first argument with each new token."""
    signals = {signal.SIGHUP, signal.SIGINT, signal.SIGTERM}
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    while True:
        headers = {"X-Consul-Token": Path("token").read_text()}
        request = urllib.request.Request(
            f"{sys.argv[1]}/v1/acl/token/self", None, headers
        )
        with urllib.request.urlopen(request, timeout=10) as response:
            accessor = json.load(response)["AccessorID"]
        print(f"app (PID {os.getpid()}): token {accessor[:8]} was accepted", flush=True)
        if signal.sigwait(signals) != signal.SIGHUP:
            return


if __name__ == "__main__":
    main()
