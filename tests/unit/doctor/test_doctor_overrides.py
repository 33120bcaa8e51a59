"""The doctor names every override, and warns of old drains and changed nodes."""

from doctor_findings import findings

LEADER = {"status/leader": "127.0.0.1:8300", "internal/ui/nodes": [{"Node": "a"}]}


def test_only_a_drain_that_is_older_than_a_day_is_a_warning():
    old, new = (f"1969-12-{day}T12:00:00Z" for day in (28, 31))
    rules = [
        {"Name": "live", "Service": "web", "AddTags": ["live"], "ModifyTime": old},
        {"Name": "new", "Node": "n1", "Drain": True, "ModifyTime": new},
        {"Name": "old", "Node": "n2", "Drain": True, "ModifyTime": old},
    ]
    found = findings("overrides", LEADER | {"overrides": rules})
    named = [(finding.message.split('"')[1], finding.severity) for finding in found]
    assert named == [("old", "warning"), ("new", "ok"), ("live", "ok")]
    assert "override delete old" in found[0].fix


def test_a_token_that_cannot_list_all_rules_gets_a_note_instead_of_a_failure():
    hidden = {"internal/ui/nodes": [], "overrides": []}
    (found,) = findings("overrides", LEADER | hidden)
    assert found.severity == "ok"
    assert "node:read and service:read" in found.message


def test_an_agent_without_the_route_has_no_findings():
    assert findings("overrides", LEADER) == []


def test_a_reused_or_changed_node_name_is_a_warning_but_a_stopped_host_is_not():
    ids = {"same": "A", "reused": "x", "new": "c", "external": ""}
    nodes = [{"Node": name, "ID": node_id} for name, node_id in ids.items()]
    noted = {"SAME": "a", "reused": "b", "old": "c", "stopped": "d", "external": "e"}
    rules = [
        {"Name": name, "Node": name, "NodeID": node_id, "Drain": True}
        | {"ModifyTime": "1969-12-31T12:00:00Z", "Matches": int(name != "stopped")}
        for name, node_id in noted.items()
    ]
    responses = LEADER | {"internal/ui/nodes": nodes, "overrides": rules}
    found = {one.message.split('"')[1]: one for one in findings("overrides", responses)}
    warned = [name for name, one in found.items() if one.severity == "warning"]
    assert warned == ["reused", "old"]
    assert "another ID" in found["reused"].message
    assert "-node=new" in found["old"].fix
    assert [n for n in found if "matches no instance" in found[n].message] == [
        "stopped"
    ]
