"""What earlier versions have stored opens in this one, whole."""

from __future__ import annotations

import json
from collections.abc import Callable
from hashlib import sha256
from itertools import product
from pathlib import Path
from typing import Any

import polling
import pytest
from running_agent import RunningAgent
from scale import sampled
from stored_archives import extract
from stored_data import (
    FAILED_WATCH,
    PENDING_COMMAND,
    ROLLOUT_HOSTS,
    UNCACHED_HOST,
    area_peer,
    holding_template,
    overridden,
    replication_source,
    rollout_host,
    tool,
    virtual_ip,
)

from pyconsul.advice.recorder import Recorder
from pyconsul.advice.store import UseStore
from pyconsul.agent.advice.saving import UseFile
from pyconsul_toolkit.vault.state import StateFile
from pyconsul_toolkit.vault_settings import VaultSettings

ARCHIVES = sorted(
    (Path(__file__).parents[2] / "data" / "stored").glob("*.tar.xz"),
    key=lambda path: int(path.name.partition(".")[0].removeprefix("format-")),
)
# What another start, on other ports, makes anew.
OWN = ("ModifyIndex", "TaggedAddresses", "ServicePort", "Meta", "ServiceMeta")
EMPTY_SINCE_1_20 = ("Peer", "PeerName", "SamenessGroup", "ServiceLocality", "Targets")
# Written after the snapshot was saved.
LATER = ("shop/", "service/consul-replicate/", "past/", "filler", "app/temporary")
LATER += ("ship/", "rollouts/", "stock/", "held/")


@pytest.fixture(
    params=sampled(ARCHIVES, 0, -1), ids=lambda path: path.name.partition(".")[0]
)
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    extract(request.param, tmp_path)
    return tmp_path


since_format_3 = pytest.mark.parametrize(
    "stored",
    sampled(ARCHIVES[2:], 0),
    indirect=True,
    ids=lambda path: path.name.partition(".")[0],
)


since_format_4 = pytest.mark.parametrize(
    "stored",
    sampled(ARCHIVES[3:], 0),
    indirect=True,
    ids=lambda path: path.name.partition(".")[0],
)


def expected(stored: Path, name: str) -> Any:
    return json.loads((stored / "expected.json").read_text())[name]


def start_server(stored: Path, agents: Callable[..., RunningAgent]) -> RunningAgent:
    return agents(
        f"-data-dir={stored / 'data'}",
        f"-config-file={stored}/server.hcl",
        # The samples are older than the default limit of seven days.
        '-hcl=server_rejoin_age_max="876000h"',
    )


def lasting(answer: Any) -> Any:
    """Return what must not change of the records about the agent itself."""
    if isinstance(answer, dict):
        is_own = answer.get("Node") == "n1"
        return {
            key: lasting(value)
            for key, value in answer.items()
            if not (is_own and key in OWN) and not is_newer(answer, key)
        }
    if isinstance(answer, list):
        # The leader adds this policy to a cluster that does not have it.
        items = [lasting(item) for item in answer if not is_read_only_policy(item)]
        are_policies = all(isinstance(i, dict) and "Datacenters" in i for i in items)
        return sorted(items, key=lambda policy: policy["ID"]) if are_policies else items
    return answer


def is_newer(record: dict[str, Any], key: str) -> bool:
    """Return whether a field follows Consul 1.20, and is not stored data."""
    if key == "Hash":  # It is computed for config entries and intentions.
        return isinstance(record[key], int) or "SourceName" in record
    if key in ("Interval", "Timeout"):  # The agent adds them to its services' checks.
        return record.get("Node") == "n1" and bool(record.get("ServiceID"))
    return key in EMPTY_SINCE_1_20 and not record[key]


def is_read_only_policy(item: Any) -> bool:
    return isinstance(item, dict) and item.get("Name") == "builtin/global-read-only"


@pytest.mark.parametrize("stored", ARCHIVES, indirect=True, ids=lambda p: p.name)
def test_all_of_it_is_there(stored: Path, agents: Callable[..., RunningAgent]) -> None:
    said = json.loads((stored / "said.json").read_text())
    server = start_server(stored, agents)
    assert (stored / "data/node-id").read_text() in str(server.get("/v1/agent/self"))
    for _ in polling.attempts(30, 0.1):  # The agent syncs its services to the catalog.
        found = {path: lasting(server.get(path)) for path in said}
        if found == lasting(said):
            break
    for path, answer in found.items():
        assert answer == lasting(said[path]), path

    # A template's files are removed with what they were made of. Their list is
    # named by the folder, which is another one here.
    [before] = (stored / "made").glob(".*")
    tool(server, stored, "pyconsul-template -once -config each.hcl")
    [now] = {*(stored / "made").glob(".*")} - {before}
    before.replace(now)
    assert (stored / "made/3.txt").exists()
    server.request("DELETE", "/v1/kv/many/3")
    tool(server, stored, "pyconsul-template -once -config each.hcl")
    assert not (stored / "made/3.txt").exists()
    assert (stored / "made/4.txt").exists()

    # Events are handled after those that were.
    server.request("PUT", "/v1/event/fire/deploy", b"2")
    watch = "pyconsul watch -once -type=event -name=deploy -state-file=seen cat"
    assert '"Payload":"Mg=="' in tool(server, stored, watch)

    # What was replicated is known to be a copy.
    status = "/v1/kv/service/consul-replicate/statuses?keys"
    assert len(server.get(status)) == 1 + (stored / "source").exists()


def test_a_snapshot_restores(stored: Path, agent: RunningAgent) -> None:
    said = json.loads((stored / "said.json").read_text())
    tool(agent, stored, "pyconsul snapshot restore backup.snap")
    keys = {pair["Key"]: pair for pair in agent.get("/v1/kv/?recurse")}
    before = {pair["Key"]: pair for pair in said["/v1/kv/?recurse"]}
    # The lock's session was of a node of this name that is another one here.
    gone = {key for key in before.keys() - keys.keys() if not key.startswith(LATER)}
    assert gone == {"app/lock"}
    assert all(before[key] == pair for key, pair in keys.items())
    for path in ("/v1/query", "/v1/catalog/service/db"):
        assert lasting(agent.get(path)) == lasting(said[path])


@pytest.mark.parametrize("cache", ["plain.cache", "sealed.cache -cache-key-file key"])
def test_variables_outlive_an_outage(
    stored: Path, agent: RunningAgent, cache: str
) -> None:
    away = "-consul-addr 127.0.0.1:1 -start-without-consul -consul-retry-attempts 1"
    line = f"envconsul -once {away} -key limit=app/limit -cache {cache} env"
    assert "limit=10\n" in tool(agent, stored, line)


@since_format_3
def test_services_keep_their_virtual_ips(
    stored: Path, agents: Callable[..., RunningAgent]
) -> None:
    addresses = expected(stored, "virtual_ips")
    server = start_server(stored, agents)
    assert {name: virtual_ip(server, name) for name in addresses} == addresses
    server.put("/v1/config", {"Kind": "service-defaults", "Name": "added"})
    assert virtual_ip(server, "added") not in addresses.values()


@since_format_3
def test_an_encrypted_backup_restores(stored: Path, agent: RunningAgent) -> None:
    line = "pyconsul snapshot restore -config-file=backup.json -latest backups"
    tool(agent, stored, line)
    assert agent.get("/v1/kv/app/limit?raw") == "10"
    addresses = expected(stored, "virtual_ips")
    assert {name: virtual_ip(agent, name) for name in addresses} == addresses


@since_format_4
def test_a_restored_history_undoes_a_recursive_delete(stored, agent):
    tool(agent, stored, "pyconsul snapshot restore format-4.snap")
    at = expected(stored, "before_deletion")
    assert agent.put(f"/v1/kv-history/rollback/past/?recurse&at={at}")["Written"] == 600
    assert agent.get("/v1/kv/app/temporary")[0]["TTL"] == "87600h0m0s"
    assert [peering["Name"] for peering in agent.get("/v1/peerings")] == ["east"]
    assert agent.get("/v1/config/tcp-route/bank")["Parents"][0]["Name"] == "edge"


@pytest.mark.parametrize("stored", ARCHIVES[5:], indirect=True, ids=lambda p: p.name)
def test_the_tools_continue_their_unfinished_work(stored, agents):
    server = start_server(stored, agents)
    with replication_source(stored) as (source, flags):
        # The source is not empty now, so only the stored block protects the copies.
        source.put("/v1/kv/stock/other", b"1")
        flags += " -max-deletes=1000"
        tool(server, stored, f"pyconsul-replicate -once {flags}", status=14)
        assert len(server.get("/v1/kv/stock/?keys")) == 61
        tool(server, stored, f"pyconsul-replicate accept-deletes -yes {flags}")
        assert server.get("/v1/kv/stock/?keys") == ["stock/other"]

    # Since format 7, the marker's name depends on the directory, which has moved.
    for marker in list(stored.glob("state/pyconsul/pending-commands/*")):
        path = stored / "pending/.pyconsul-pending-762069bc07a6"
        marker.rename(marker.with_name(sha256(bytes(path)).hexdigest()[:32]))
    (stored / "repaired").touch()
    for _ in range(2):
        tool(server, stored, PENDING_COMMAND)
        assert (stored / "command-runs").read_text() == "ran\n"
    assert [path.name for path in (stored / "pending").iterdir()] == ["out"]

    assert '"Payload":"Nw=="' in tool(server, stored, f"{FAILED_WATCH} cat")


@pytest.mark.parametrize(
    ("stored", "name"),
    [*product(ARCHIVES[4:], ROLLOUT_HOSTS), *product(ARCHIVES[5:], [UNCACHED_HOST])],
    indirect=["stored"],
    ids=lambda value: Path(value).name,
)
def test_a_halted_rollout_continues_from_its_ledger_and_cache(stored, agents, name):
    server = start_server(stored, agents)
    (stored / name / "mode").unlink(missing_ok=True)
    with rollout_host(server, stored, name) as host:
        host.wrote("runs", "two\n")
        waited = server.run("rollout", "wait", f"rollouts/{name}", "ship/mode")
        assert waited.returncode == 2, waited
        server.put("/v1/kv/ship/mode", b"three")
        host.wrote("runs", "two\nthree\n")


@pytest.mark.parametrize("stored", ARCHIVES[6:], indirect=True, ids=lambda p: p.name)
def test_the_datacenter_keeps_its_ids(stored, agents):
    identity = expected(stored, "identity")
    assert identity["DatacenterID"]
    assert identity["RestoreID"]
    assert start_server(stored, agents).get("/v1/status/identity") == identity


@pytest.mark.parametrize("stored", ARCHIVES[8:], indirect=True, ids=lambda p: p.name)
def test_overrides_still_apply(stored, agents):
    wanted = expected(stored, "overridden")
    assert wanted["passing"] == [[["blue", "live"], {"Passing": 19, "Warning": 1}]]
    server = start_server(stored, agents)
    assert overridden(server) == wanted
    tool(server, stored, "pyconsul override delete shop-live")
    tool(server, stored, "pyconsul snapshot restore format-9.snap")
    assert overridden(server) == wanted


@pytest.mark.parametrize("stored", ARCHIVES[10:], indirect=True, ids=lambda p: p.name)
def test_a_template_still_holds_its_last_good_value(stored, agents):
    server = start_server(stored, agents)
    # The file's name depends on the agent's address and the destination.
    [saved] = (stored / "held/state").rglob("*.json")
    name = f"http://127.0.0.1:{server.ports['http']}\0{stored}/held/out"
    saved.rename(saved.with_stem(sha256(name.encode()).hexdigest()[:32]))
    server.put("/v1/kv/held/name", b"two")
    with holding_template(server, stored) as process:
        process.wrote("out", "10 two")


@pytest.mark.parametrize("stored", ARCHIVES[11:], indirect=True, ids=lambda p: p.name)
def test_an_area_reconnects_to_its_stored_peer(stored, agents):
    peer = area_peer(stored)
    try:
        server = start_server(stored, agents)
        server.eventually("/v1/catalog/datacenters", lambda names: "dc3" in names, 60)
    finally:
        peer.stop()


@since_format_3
def test_recorded_token_uses_load(stored: Path) -> None:
    # A running server would delete the records, which expire after 63 days.
    store = UseStore(1000)
    UseFile(Recorder(store, lambda _: None), str(stored / "data")).load()
    subject = store.subjects[expected(stored, "advised_token")]
    uses = subject.uses(expected(stored, "day"), 1)
    assert [(kind.resource, name) for kind, name, _ in uses] == [("key", "app/limit")]


@since_format_3
def test_the_vault_state_file_opens(stored: Path) -> None:
    # A tool would ignore the contents, because they belong to another Vault address.
    settings = VaultSettings(
        {"state_file": f"{stored}/vault.state", "state_key_file": f"{stored}/key"}
    )
    state = StateFile(settings).read()
    assert state is not None
    [saved] = state.secrets
    data = json.loads(bytes(saved.secret.data))
    assert data == {"random_bytes": expected(stored, "vault_secret")}
