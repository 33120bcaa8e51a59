"""Two real Vaults keep their secrets in our cluster, and agree there who is active."""

from __future__ import annotations

import base64
import os
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from manual_policies import policy
from real_vault import RealVault, needs_vault
from rolling_restart import restart, secured_cluster
from running_agent import RunningAgent
from secured_agent import SecuredAgent

pytestmark = [pytest.mark.interop, needs_vault]

BIG = base64.b64encode(os.urandom(250_000)).decode()


@pytest.fixture
def server(agents: Callable[..., RunningAgent], tmp_path: Path) -> RunningAgent:
    return agents(
        "-server",
        "-bootstrap-expect=1",
        f"-data-dir={tmp_path / 'data'}",
        kind=SecuredAgent,
    )


@pytest.fixture
def vaults(server: SecuredAgent, tmp_path: Path) -> Iterator[list[RealVault]]:
    storage: dict[str, Any] = {"address": f"127.0.0.1:{server.ports['http']}"}
    storage["token"] = server.new_token(policy("docs/how-to/use/integrations.md"))
    running: list[RealVault] = []
    try:
        running.append(RealVault(tmp_path, storage, "one"))
        running.append(RealVault(tmp_path, storage, "two"))
        yield running
    finally:
        for vault in running:
            vault.stop()


def test_the_other_vault_takes_over_and_our_server_may_restart(
    server: RunningAgent, vaults: list[RealVault]
) -> None:
    one, two = vaults
    keys = one.ask("PUT", "sys/init", secret_shares=1, secret_threshold=1)
    for vault in vaults:
        vault.token = keys["root_token"]
        vault.eventually("PUT", "sys/unseal", key=keys["keys"][0])
        # The first one is active before the second one can be.
        one.eventually("GET", "sys/health")
    one.ask("POST", "sys/mounts/kv", type="kv")
    one.ask("PUT", "kv/big", value=BIG)
    tagged = "/v1/health/service/vault?passing&tag=active"
    [before] = server.eventually(tagged, lambda found: len(found) == 1)
    assert before["Service"]["Port"] == one.port

    one.ask("PUT", "sys/step-down")
    two.eventually("GET", "sys/health")  # it is active
    assert two.ask("GET", "kv/big")["data"] == {"value": BIG}
    server.eventually(
        tagged, lambda found: [each["Service"]["Port"] for each in found] == [two.port]
    )

    server.stop(signal.SIGKILL)
    server.start()
    two.eventually("PUT", "kv/small", value="1")
    assert two.ask("GET", "kv/big")["data"] == {"value": BIG}


def test_a_rolling_restart_fails_no_write(tmp_path: Path) -> None:
    with secured_cluster(tmp_path, tcp=True) as cluster:
        [client] = cluster.clients
        rules = policy("docs/how-to/use/integrations.md")
        client.put("/v1/acl/policy", {"Name": "vault", "Rules": rules})
        token = client.put("/v1/acl/token", {"Policies": [{"Name": "vault"}]})
        storage = {"address": f"{client.address}:8500", "token": token["SecretID"]}
        vault, stopped = RealVault(tmp_path, storage), threading.Event()

        def write(number: int) -> int:
            count = 0
            while not stopped.wait(0.02):
                count += 1
                vault.ask("PUT", f"kv/{number}", count=count)  # Vault does not retry.
            return count

        def lock_holder() -> str:
            return client.get("/v1/kv/vault/core/lock")[0]["Session"]

        try:
            keys = vault.ask("PUT", "sys/init", secret_shares=1, secret_threshold=1)
            vault.token = keys["root_token"]
            vault.eventually("PUT", "sys/unseal", key=keys["keys"][0])
            vault.eventually("GET", "sys/health")
            vault.ask("POST", "sys/mounts/kv", type="kv")
            session = lock_holder()
            with ThreadPoolExecutor(4) as pool:
                counts = pool.map(write, range(4))
                try:
                    for server in cluster.servers:
                        restart(cluster, server)
                finally:
                    stopped.set()
            for number, count in enumerate(counts):
                assert vault.ask("GET", f"kv/{number}")["data"] == {"count": count}
            assert lock_holder() == session
        finally:
            vault.stop()
