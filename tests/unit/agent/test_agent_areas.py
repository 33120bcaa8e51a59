"""Network areas of two agents: with TLS, without, and when one side is wrong."""

from __future__ import annotations

import gzip
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from certificates import server_files
from polling import until

from pyconsul.testing import Agent, run_agent, run_cluster
from pyconsul_client.errors import ApiError

DIAGNOSTICS = "/v1/operator/diagnostics"
AREA = "/v1/operator/area"
PATIENT = {"gossip_wan": {"suspicion_mult": 300}}
"""A slow member is not taken for a failed one."""


@pytest.fixture
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Agent, Agent]]:
    """One each in ``dc1`` and ``dc2``, whose WAN pools do not know each other."""
    made = server_files(tmp_path_factory.mktemp("tls"), "dc1", "dc2")
    settings = [
        {
            "datacenter": name,
            **PATIENT,
            **{
                key: path for key, path in msgspec.structs.asdict(files).items() if path
            },
        }
        for name, files in zip(("dc1", "dc2"), made, strict=True)
    ]
    with (
        run_agent(name="n1", settings=settings[0]) as first,
        run_agent(name="n2", settings=settings[1]) as second,
    ):
        yield first, second


def create(agent: Agent, peer: str, *, tls: bool) -> str:
    area = {"PeerDatacenter": peer, "UseTLS": tls}
    return f"{AREA}/{agent.request('POST', AREA, area)['ID']}"


def join(agent: Agent, area: str, other: Agent) -> dict[str, Any]:
    address = f"127.0.0.1:{other.ports['server']}"
    [joined] = agent.request("PUT", f"{area}/join", [address])
    return joined


@pytest.mark.parametrize("tls", [True, False])
def test_an_area(agents: tuple[Agent, Agent], tls: bool) -> None:
    first, second = agents
    here = create(first, "dc2", tls=tls)
    assert join(first, here, second)["Error"] == 'No area with datacenter "dc1"'
    there = create(second, "dc1", tls=tls)
    assert join(first, here, second)["Joined"] is True
    for one in agents:
        one.wait_for("/v1/catalog/datacenters", lambda got: len(got) == 2)
    assert first.request("PUT", "/v1/kv/a?dc=dc2", b"x") is True
    assert second.request("GET", "/v1/kv/a?raw") == "x"
    first.wait_for(f"{here}/members", lambda got: all(m["RTT"] >= 0 for m in got))
    places = first.wait_for("/v1/coordinate/datacenters", lambda got: len(got) == 3)
    assert [(one["Datacenter"], one["AreaID"]) for one in places] == [
        ("dc1", "wan"),
        ("dc1", here.rpartition("/")[2]),
        ("dc2", here.rpartition("/")[2]),
    ]
    archive = first.request("GET", "/v1/snapshot?dc=dc2")
    assert archive
    for agent, area in ((first, here), (second, there)):
        agent.request("DELETE", area)
        agent.wait_for("/v1/catalog/datacenters", lambda got: len(got) == 1)


def test_both_sides_have_to_want_tls(agents: tuple[Agent, Agent]) -> None:
    first, second = agents
    here, there = create(first, "dc2", tls=False), create(second, "dc1", tls=True)
    refused = join(first, here, second)
    assert refused["Error"] == 'The area with datacenter "dc1" accepts only TLS'
    with pytest.raises(Exception, match="UseTLS must be set"):
        first.request("PUT", here, {"RetryJoin": []})
    first.request("PUT", here, {"UseTLS": True})
    first.wait_for(f"{here}/members")
    assert join(first, here, second) == {**refused, "Joined": True, "Error": ""}
    for agent, area in ((first, here), (second, there)):
        agent.request("DELETE", area)


def test_an_area_that_wanted_tls_by_mistake_finds_its_way_back(
    agents: tuple[Agent, Agent],
) -> None:
    first, _ = agents
    with run_agent(name="n3", settings={"datacenter": "dc3", **PATIENT}) as third:
        here, there = create(first, "dc3", tls=False), create(third, "dc1", tls=False)
        assert join(first, here, third)["Joined"] is True
        third.wait_for(f"{there}/members", lambda got: len(got) == 2)
        third.request("PUT", there, {"UseTLS": True})
        third.wait_for("/v1/catalog/datacenters", lambda got: len(got) == 1)
        third.request("PUT", there, {"UseTLS": False})
        third.wait_for("/v1/catalog/datacenters", lambda got: len(got) == 2)
    first.request("DELETE", here)


def test_no_request_goes_by_an_area_that_is_deleted(
    agents: tuple[Agent, Agent],
) -> None:
    first, second = agents
    here, there = create(first, "dc2", tls=False), create(second, "dc1", tls=False)
    assert join(first, here, second)["Joined"] is True
    second.request("PUT", "/v1/kv/a", b"x")
    first.wait_for("/v1/kv/?keys&dc=dc2")
    first.request("DELETE", here)
    for agent, other in ((first, "dc2"), (second, "dc1")):
        agent.wait_for("/v1/catalog/datacenters", lambda got: len(got) == 1)
        with pytest.raises(Exception, match="No path to datacenter"):
            agent.request("GET", f"/v1/kv/?keys&dc={other}")
    second.request("DELETE", there)


def test_a_server_that_does_not_come_back_is_removed() -> None:
    def knows_it(names: list[str]) -> bool:
        return "dc3" in names

    with (
        run_agent(name="n1") as first,
        run_agent(name="n3", settings={"datacenter": "dc3"}) as third,
    ):
        here = create(first, "dc3", tls=False)
        create(third, "dc1", tls=False)
        assert join(first, here, third)["Joined"] is True
        first.wait_for("/v1/catalog/datacenters", knows_it)
        third.kill()
        first.wait_for(
            f"{here}/members", lambda got: "failed" in [one["Status"] for one in got]
        )
        assert knows_it(first.request("GET", "/v1/catalog/datacenters"))
        first.request("PUT", "/v1/agent/force-leave/n3.dc3")
        first.wait_for("/v1/catalog/datacenters", lambda got: not knows_it(got))


def test_no_certificate_no_tls() -> None:
    with run_agent() as agent:
        area = create(agent, "dc2", tls=True)
        with pytest.raises(Exception, match="this server has no cert_file"):
            join(agent, area, agent)


def declare(peer: str, *others: Agent) -> dict[str, Any]:
    addresses = [f"127.0.0.1:{other.ports['server']}" for other in others]
    return {"areas": [{"peer_datacenter": peer, "retry_join": addresses}]}


def test_a_declared_area_is_created_and_cannot_be_deleted() -> None:
    settings = {"datacenter": "dc2", **PATIENT, **declare("dc1")}
    with (
        run_agent(name="n2", settings=settings) as second,
        run_agent(name="n1", settings=PATIENT | declare("dc2", second)) as first,
    ):
        first.wait_for("/v1/catalog/datacenters", lambda got: len(got) == 2)
        [area] = first.request("GET", AREA)
        assert area["RetryJoin"] == [f"127.0.0.1:{second.ports['server']}"]
        assert area["UseTLS"] is False
        with pytest.raises(Exception, match="Remove it from 'areas'"):
            first.request("DELETE", f"{AREA}/{area['ID']}")


def stores_addresses_of(agent: Agent, peer: Agent) -> bytes:
    """Return a snapshot, as soon as it has the address of the peer's server."""
    address = f"127.0.0.1:{peer.ports['server']}".encode()

    def saved() -> bytes:
        archive = agent.save_snapshot()
        return archive if address in gzip.decompress(archive) else b""

    return until(saved)


@pytest.mark.parametrize("has_retry_join", [False, True])
def test_a_restored_copy_joins_the_peer_only_on_request(has_retry_join) -> None:
    with (
        run_agent(name="n1", settings=PATIENT) as first,
        run_agent(name="n2", settings={"datacenter": "dc2", **PATIENT}) as second,
        run_cluster(1, settings=PATIENT) as staging,
    ):
        [copy] = staging.servers
        create(second, "dc1", tls=False)
        if has_retry_join:
            area = create_with_retry_join(first, second)
        else:
            area = create(first, "dc2", tls=False)
            assert join(first, area, second)["Joined"]
        copy.restore_snapshot(stores_addresses_of(first, second))
        until(lambda: "operator area join" in copy.log)
        copy.request("PUT", area, {"UseTLS": False})
        copy.restart()
        until(lambda: copy.log.count("operator area join") > 1)
        assert copy.request("GET", "/v1/catalog/datacenters") == ["dc1"]
        assert join(copy, area, second)["Joined"]


def create_with_retry_join(agent: Agent, peer: Agent) -> str:
    body = {"PeerDatacenter": "dc2", "RetryJoin": [f"127.0.0.1:{peer.ports['server']}"]}
    area = f"{AREA}/{agent.request('POST', AREA, body)['ID']}"
    agent.wait_for("/v1/catalog/nodes?dc=dc2")
    return area


def test_an_area_survives_a_restore_and_a_restart_on_the_same_server() -> None:
    with (
        run_cluster(1, settings=PATIENT) as hub,
        run_agent(name="n2", settings={"datacenter": "dc2", **PATIENT}) as second,
    ):
        [first] = hub.servers
        create(second, "dc1", tls=False)
        create_with_retry_join(first, second)
        first.restore_snapshot(stores_addresses_of(first, second))
        first.restart()
        first.wait_for("/v1/catalog/nodes?dc=dc2")


def test_a_rebuilt_server_dials_the_addresses_that_it_declares() -> None:
    with run_agent(name="n2", settings={"datacenter": "dc2", **PATIENT}) as second:
        settings = PATIENT | declare("dc2", second)
        with run_agent(name="n0", settings=settings) as lost:
            lost.wait_for(AREA, bool)
            archive = lost.save_snapshot()
        with run_agent(name="n1", settings=settings) as rebuilt:
            rebuilt.restore_snapshot(archive)
            create(second, "dc1", tls=False)
            rebuilt.wait_for("/v1/catalog/nodes?dc=dc2")


def test_a_restarted_server_finds_the_failed_server_that_replaced_its_peer() -> None:
    east = {"datacenter": "dc2", "gossip_wan": {"suspicion_mult": 300}}
    hasty = {"gossip_wan": {"probe_interval": "100ms", "probe_timeout": "50ms"}}
    with (
        run_cluster(1, settings=hasty) as hub,
        run_agent(name="old", settings=east) as old,
        run_cluster(1, settings=east) as branch,
    ):
        [first], [new] = hub.servers, branch.servers
        area = create(first, "dc2", tls=False)
        create(old, "dc1", tls=False)
        assert join(first, area, old)["Joined"]
        stores_addresses_of(first, old)
        old.kill()
        first.wait_for(f"{area}/members", lambda got: got[1]["Status"] == "failed")
        create(new, "dc1", tls=False)
        assert join(first, area, new)["Joined"]
        stores_addresses_of(first, new)
        new.wipe()  # It will not dial the hub.
        first.wait_for(f"{area}/members", lambda got: "alive" not in statuses(got[1:]))
        first.restart()
        new.start()
        create(new, "dc1", tls=False)
        first.wait_for("/v1/catalog/nodes?dc=dc2")


def test_a_new_server_uses_the_addresses_that_its_cluster_has_learned() -> None:
    with (
        run_cluster(1, settings=PATIENT) as hub,
        run_cluster(1, settings={"datacenter": "dc2", **PATIENT}) as branch,
    ):
        [first], [peer] = hub.servers, branch.servers
        create(peer, "dc1", tls=False)
        assert join(first, create(first, "dc2", tls=False), peer)["Joined"]
        stores_addresses_of(first, peer)
        peer.wipe()  # It will not dial the hub.
        first.kill()
        [file] = Path(first._spec.data_dir).glob("serf/area-*.snapshot")
        file.unlink()  # A replacement has the Raft state, but not this file.
        first.start()
        peer.start()
        create(peer, "dc1", tls=False)
        first.wait_for("/v1/catalog/nodes?dc=dc2")


def test_a_restore_that_changes_a_declared_areas_id_leaves_no_peer() -> None:
    settings = {"datacenter": "dc2", **PATIENT, **declare("dc1")}
    with run_agent(name="n2", settings=settings) as second:
        settings = PATIENT | declare("dc2", second)
        with run_agent(name="n0", settings=PATIENT | declare("dc2")) as lost:
            [saved] = lost.wait_for(AREA)
            archive = lost.save_snapshot()
        with run_agent(name="n1", settings=settings) as rebuilt:
            rebuilt.wait_for("/v1/catalog/nodes?dc=dc2")
            rebuilt.restore_snapshot(archive)
            rebuilt.wait_for(f"{AREA}/{saved['ID']}/members", lambda got: len(got) == 2)
            second.wait_for("/v1/catalog/nodes?dc=dc1")
            assert "Leave" not in second.log


def test_an_area_without_use_tls_verifies_the_name_of_the_peers_servers(
    tmp_path,
) -> None:
    secure = {"verify_incoming_rpc": True, "verify_server_hostname": True, **PATIENT}
    settings = [
        {"datacenter": name, **secure}
        | {key: path for key, path in msgspec.structs.asdict(files).items() if path}
        for name, files in zip(
            ("dc1", "dc2"), server_files(tmp_path, "dc1", "dc2"), strict=True
        )
    ]
    with (
        run_agent(name="n1", settings=settings[0]) as first,
        run_agent(name="n2", settings=settings[1]) as second,
    ):
        second.request("POST", AREA, {"PeerDatacenter": "dc1"})
        assert second.request("GET", AREA)[0]["UseTLS"] is True
        assert join(first, create(first, "dc2", tls=False), second)["Joined"]
        assert first.request("PUT", "/v1/kv/a?dc=dc2", b"x") is True


def test_a_key_rotation_names_a_peer_that_was_forced_to_leave() -> None:
    keyring, spare = "/v1/operator/keyring", {"Key": "B" * 21 + "A=="}
    settings = {"encrypt": "A" * 22 + "=="}
    with (
        run_agent(name="n1", settings=settings) as first,
        run_agent(name="n3", settings={"datacenter": "dc3", **settings}) as third,
    ):
        here = create(first, "dc3", tls=False)
        create(third, "dc1", tls=False)
        assert join(first, here, third)["Joined"] is True
        third.kill()
        first.wait_for(f"{here}/members", lambda got: got[1]["Status"] == "failed")
        assert "federated-datacenter" in str(first.request("GET", DIAGNOSTICS))
        with pytest.raises(Exception, match=r"dc3 \(LAN\) error"):
            first.request("DELETE", keyring, spare)
        first.request("PUT", "/v1/agent/force-leave/n3.dc3?prune&wan")
        [left_out] = until(
            lambda: first.request("DELETE", keyring, spare), ignored=ApiError
        )
        assert left_out["Datacenter"] == "dc3"
        assert "federated-datacenter" not in str(first.request("GET", DIAGNOSTICS))


def test_a_datacenter_whose_area_works_is_not_reported_as_down() -> None:
    with (
        run_agent(name="n1") as first,
        run_agent(name="n3", settings={"datacenter": "dc3"}) as third,
    ):
        here = create(first, "dc3", tls=False)
        create(third, "dc1", tls=False)
        assert join(first, here, third)["Joined"] is True
        first.join_datacenter(third)
        third.kill()
        first.wait_for("/v1/agent/members?wan=1", lambda got: 4 in statuses(got))
        first.wait_for(DIAGNOSTICS, lambda got: "federated-datacenter" in str(got))
        without_wan = {"datacenter": "dc3", "ports": {"serf_wan": -1}}
        with run_agent(name="n4", settings=without_wan | declare("dc1", first)):
            first.wait_for(DIAGNOSTICS, lambda got: "federated-d" not in str(got))


def statuses(members):
    return [member["Status"] for member in members]


@pytest.mark.parametrize("has_retry_join", [True, False])
def test_only_an_area_with_retry_join_replaces_retry_join_wan(has_retry_join) -> None:
    settings = {"datacenter": "dc2", "primary_datacenter": "dc1", **declare("dc1")}
    with run_agent(name="n2", settings=PATIENT | settings) as second:
        areas = declare("dc2", *[second] * has_retry_join)
        primary = {"primary_datacenter": "dc1", **PATIENT, **areas}
        with run_agent(name="n1", settings=primary) as first:
            [area] = first.wait_for(AREA, bool)
            second.wait_for(AREA, bool)
            assert join(first, f"{AREA}/{area['ID']}", second)["Joined"]
            wan = f"127.0.0.1:{second.ports['serf_wan']}"
            first.request("PUT", f"/v1/agent/join/{wan}?wan=1")
            report = first.request("GET", "/v1/operator/diagnostics")["n1"]
            assert report.get("LacksWANJoin", False) is not has_retry_join
