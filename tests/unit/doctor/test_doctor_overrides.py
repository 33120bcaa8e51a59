"""The doctor names every override, and warns only of an old drain."""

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
