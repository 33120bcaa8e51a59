"""``keyring`` with members and datacenters that a change cannot reach."""

import polling

from pyconsul.cli.main import main
from pyconsul.serf.member import Status
from pyconsul.testing import run_agent, run_cluster

AREA = "/v1/operator/area"
KEYRING = "/v1/operator/keyring"


def test_a_key_is_removed_without_a_dead_peer_that_is_no_longer_a_member(
    capsys,
) -> None:
    settings, spare = {"encrypt": "A" * 22 + "=="}, "B" * 21 + "A=="
    with (
        run_agent(name="n1", settings=settings) as first,
        run_agent(name="n3", settings={"datacenter": "dc3", **settings}) as third,
    ):
        third.request("POST", AREA, {"PeerDatacenter": "dc1"})
        area = first.request("POST", AREA, {"PeerDatacenter": "dc3"})["ID"]
        peer = f"127.0.0.1:{third.ports['server']}"
        assert first.request("PUT", f"{AREA}/{area}/join", [peer])[0]["Joined"]
        first.request("PUT", "/v1/kv/later", b"")
        archive = first.save_snapshot()
    # Like a restarted server, this one has the peer's addresses, but no member.
    with run_agent(name="n1", settings=settings) as hub:
        hub.request("POST", KEYRING, {"Key": spare})
        hub.restore_snapshot(archive)
        address = f"-http-addr=127.0.0.1:{hub.ports['http']}"
        remove = ["keyring", address, f"-remove={spare}"]
        assert main(remove) == 1
        assert "add -without=dc3" in capsys.readouterr().err
        for flag, status in (
            ("-format=json", 1),
            ("-without=dc3", 0),
            ("-local-only", 0),
        ):
            assert main(["keyring", address, "-list", flag]) == status
            out, error = capsys.readouterr()
            assert (spare in out, "lacks keys of dc3" in error) == (True, bool(status))
        assert main([*remove, "-without=dc2,dc3"]) == 0
        assert "dc3 was left out: it is unreachable" in capsys.readouterr().err
        assert spare not in str(hub.request("GET", f"{KEYRING}?local-only=true"))


def test_a_peer_with_another_key_must_be_named(capsys) -> None:
    own, other, spare = (letter * 21 + "A==" for letter in "ABC")
    with (
        run_agent(name="n1", settings={"encrypt": own}) as hub,
        run_agent(name="n3", settings={"datacenter": "dc3", "encrypt": other}) as third,
    ):
        third.request("POST", AREA, {"PeerDatacenter": "dc1"})
        area = hub.request("POST", AREA, {"PeerDatacenter": "dc3"})["ID"]
        hub.request(
            "PUT", f"{AREA}/{area}/join", [f"127.0.0.1:{third.ports['server']}"]
        )
        keyring = ["keyring", f"-http-addr={hub.address}"]
        assert main([*keyring, f"-install={spare}"]) == 1
        assert "The change left out dc3" in capsys.readouterr().err
        assert main([*keyring, "-list"]) == 0
        assert spare in capsys.readouterr().out
        assert main([*keyring, f"-use={spare}", "-without=dc3"]) == 0


def test_a_change_warns_about_the_failed_members_that_the_token_can_see(capsys) -> None:
    settings, spare = {"encrypt": "A" * 22 + "=="}, "B" * 21 + "A=="
    with run_cluster(1, 1, settings=settings, token="root") as cluster:
        (server,), (client,) = cluster.servers, cluster.clients

        def keyring(action, rules):
            token = server.create_token(f'keyring = "write"\n{rules}')
            flags = f"-http-addr={server.address}", f"-token={token}"
            assert main(["keyring", *flags, f"-{action}={spare}"]) == 0
            return capsys.readouterr().err

        def statuses():
            return [m["Status"] for m in server.request("GET", "/v1/agent/members")]

        nodes = 'node_prefix "" { policy = "read" }'
        assert keyring("install", nodes) == ""
        client.kill()
        polling.until(lambda: Status.FAILED in statuses(), statuses)
        for action in ("remove", "install", "use"):
            assert f"have missed the change: {client.name}." in keyring(action, nodes)
        assert keyring("use", "") == ""
