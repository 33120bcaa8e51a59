"""The warning about another cluster that uses this datacenter's name."""

from types import SimpleNamespace

from pyconsul.agent.cluster import pools


def test_only_a_server_that_stays_outside_the_lan_is_reported(monkeypatch, caplog):
    members = [
        SimpleNamespace(name=name, status=pools.Status.ALIVE, tags={"dc": "dc1"})
        for name in ("restarting.dc1", "foreign.dc1")
    ]
    lan = {}
    agent = SimpleNamespace(
        _config=SimpleNamespace(datacenter="dc1"),
        lan=SimpleNamespace(member=lan.get),
        federated_members=lambda: members,
        _foreign_since={},
        _warned=set(),
    )

    def reported_at(now):
        monkeypatch.setattr(pools, "time", SimpleNamespace(monotonic=lambda: now))
        pools.Pools._warn_of_duplicate_datacenter(agent)
        return [message.partition("server=")[2] for message in caplog.messages]

    assert reported_at(0) == reported_at(0.01) == reported_at(5) == []
    lan["restarting"] = members[0]
    assert reported_at(65) == reported_at(125) == ["foreign.dc1"]
