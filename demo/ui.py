"""Web UI demo: a cluster with a sample online shop and some failing services.

The demo runs three servers in amsterdam, one in london, a peered cluster and three
envconsul hosts on free ports of 127.0.0.1 until you press Ctrl-C. ACLs are enabled, and
the anonymous token has read access. A health check changes every few seconds to show
live updates.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Generator
from typing import Any
from uuid import uuid4

from ui_acls import fill_acls
from ui_data import (
    AMSTERDAM,
    LONDON,
    Api,
    fill,
    fill_catalog,
    instances_of,
    toggle_check,
)
from ui_history import add_history
from ui_peer import add_peer
from ui_rollout import edit_keys, halt_rollout

from pyconsul.testing import run_agent, run_cluster

STEP_S = 5.0
REPLICATION_S = 60.0


def _settings(datacenter: str, zone: str, token: str) -> dict[str, Any]:
    # The test harness's short timeouts would fail healthy servers on a busy machine.
    gossip = {"probe_interval": "2s", "probe_timeout": "1s"}
    return {
        "datacenter": datacenter,
        "primary_datacenter": "amsterdam",
        "node_meta": {"zone": zone},
        "ui_config": {"enabled": True},
        "connect": {"enabled": True},
        "gossip_lan": gossip,
        "gossip_wan": gossip,
        "acl": {
            "advice": {"enabled": True},
            "enable_token_replication": True,
            "tokens": {"replication": token},
        },
    }


@contextlib.contextmanager
def shop() -> Generator[Api]:
    """Start both datacenters and yield amsterdam's API with the management token."""
    token = str(uuid4())
    settings = _settings("amsterdam", "ams-a", token)
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(
            run_cluster(
                3, settings=settings, token=token, process=True, election_timeout=1.0
            )
        )
        leader = cluster.leader
        london = stack.enter_context(
            run_agent(
                f"-retry-join-wan=127.0.0.1:{leader.ports['serf_wan']}",
                name="london-1",
                settings=_settings("london", "lon-a", token),
                token=token,
            )
        )
        api = Api(leader.url, token)
        fill_catalog(Api(london.url, token), LONDON)
        pipeline = fill_acls(api)
        fill(api)
        for path in ("config/service-intentions/templates", "acl/roles"):
            london.wait_for(f"/v1/{path}", seconds=REPLICATION_S)
        # The leader commits coordinates in batches, and a restart loses the next one.
        leader.wait_for("/v1/coordinate/nodes", _has_all_nodes, REPLICATION_S)
        add_history(cluster)
        # Servers that restart together might rejoin only each other at first.
        join = f"/v1/agent/join/127.0.0.1:{london.ports['serf_wan']}?wan=1"
        for server in cluster.servers:
            server.request("PUT", join)
        edit_keys(api, pipeline)
        add_peer(stack, leader)
        halt_rollout(stack, leader, pipeline)
        yield api


def _has_all_nodes(coordinates: list[dict[str, Any]]) -> bool:
    names = {instance.node.name for instance in instances_of(AMSTERDAM).values()}
    return names <= {coordinate["Node"] for coordinate in coordinates}


def main() -> None:
    """Run the demo until the user presses Ctrl-C."""
    with contextlib.suppress(KeyboardInterrupt), shop() as api:
        print(f"\n  The web UI is at {api.url}/ui/")
        print(f"  To make changes and see the ACLs, log in with {api.token}")
        print("  Press Ctrl-C to stop.", flush=True)
        for step in itertools.count():
            time.sleep(STEP_S)
            toggle_check(api, step)


if __name__ == "__main__":
    main()
