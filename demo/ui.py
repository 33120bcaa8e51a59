"""Web UI demo: a cluster with a sample online shop and some failing services.

The demo runs three servers in amsterdam and one in london on free ports of 127.0.0.1
until you press Ctrl-C. A health check changes every few seconds to show live updates.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Iterator

from ui_data import fill, toggle_check

from pyconsul.testing import run_agent, run_cluster

STEP_S = 5.0


@contextlib.contextmanager
def shop() -> Iterator[str]:
    """Start both datacenters and yield the URL of the UI."""
    settings = {
        "datacenter": "amsterdam",
        "ui_config": {"enabled": True},
        "connect": {"enabled": True},
    }
    with (
        run_cluster(
            3, settings=settings, process=True, election_timeout=1.0
        ) as cluster,
        run_agent("-datacenter=london", name="london-1") as there,
    ):
        leader = cluster.leader
        leader.join_datacenter(there)
        fill(leader.url, "amsterdam")
        yield f"{leader.url}/ui/"


def main() -> None:
    """Run the demo until the user presses Ctrl-C."""
    with contextlib.suppress(KeyboardInterrupt), shop() as address:
        print(f"\n  The web UI is at {address}\n  Press Ctrl-C to stop.", flush=True)
        for step in itertools.count():
            time.sleep(STEP_S)
            toggle_check(address.removesuffix("/ui/"), step)


if __name__ == "__main__":
    main()
