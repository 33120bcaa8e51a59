"""Agents of Consul and ours in one cluster that speaks TLS alone.

Two servers replicate, and a client agent of each program gets its certificate from
the first of them.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import polling
import pytest
from certificates import server_files
from real_consul import RealConsul, needs_consul, save_and_restore
from running_agent import RunningAgent

pytestmark = [pytest.mark.interop, needs_consul]


@pytest.mark.parametrize(
    ("leading", "following"),
    [(RunningAgent, RealConsul), (RealConsul, RunningAgent)],
    ids=["ours leads", "theirs leads"],
)
def test_all_prove_who_they_are(
    agents: Callable[..., RunningAgent], tmp_path: Path, leading: Any, following: Any
) -> None:
    [files] = server_files(tmp_path, "dc1")
    strict = {"ca_file": files.ca_file, "verify_server_hostname": True}
    certified = strict | {
        "cert_file": files.cert_file,
        "key_file": files.key_file,
        "verify_incoming": True,
        "verify_outgoing": True,
        "auto_encrypt": {"allow_tls": True},
    }
    leader = agents(
        "-dev", f"-hcl={json.dumps(certified)}", node="leader", kind=leading
    )
    joining = f"-retry-join=127.0.0.1:{leader.ports['serf_lan']}", "-retry-interval=1s"
    # It is the servers' port that a client agent asks for its certificate.
    helped = {
        "auto_encrypt": {"tls": True},
        "ports": {"server": leader.ports["server"]},
        "leave_on_terminate": False,
    }
    for kind in (RunningAgent, RealConsul):
        name = kind.__name__.lower()
        client = agents(
            *joining,
            f"-data-dir={tmp_path / name}",
            f"-hcl={json.dumps(strict | helped)}",
            node=name,
            kind=kind,
        )
        assert client.put(f"/v1/kv/{name}", b"here")
        save_and_restore(client, leader, tmp_path / f"{name}.snap")
    follower = agents(
        *joining,
        "-server",
        f"-data-dir={tmp_path / 'follower'}",
        f"-hcl={json.dumps(certified)}",
        node="follower",
        kind=following,
    )
    # 404 until the follower has it, too.
    polling.until(
        lambda: follower.request("GET", f"/v1/kv/{name}?raw&stale") == (200, "here"),
        lambda: follower.output(),
        30,
    )
    assert follower.put("/v1/kv/forwarded", b"x")
    save_and_restore(follower, leader, tmp_path / "follower.snap")
