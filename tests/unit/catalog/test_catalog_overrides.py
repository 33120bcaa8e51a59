"""The HTTP API of overrides, on an in-memory server."""

import asyncio
from itertools import permutations

import pytest
from catalog_api import old_server, proxy, with_api

from pyconsul.types.errors import BadRequestError

WEB = {"Service": "web"}
DRAIN = WEB | {"Drain": True}


async def add_web(api):
    for node, colour in ("n1", "blue"), ("n2", "green"):
        weights = {"Passing": 10, "Warning": 4}
        service = WEB | {"ID": "web1", "Tags": [colour], "Weights": weights}
        await api.register(node, Service=service)


async def healthy(api, path="service/web?passing"):
    return [entry["Node"]["Node"] for entry in await api.get(f"health/{path}")]


@pytest.mark.parametrize(
    ("path", "rule", "error"),
    [
        ("", DRAIN, "Missing override name"),
        ("a,b", DRAIN, "the name must start"),
        ("a" * 129, DRAIN, "at most 128"),
        ("r", DRAIN | {"Name": "other"}, "Name must match"),
        ("r?cas=", DRAIN, "Invalid cas"),
        ("r?dry-run=maybe", DRAIN, "dry-run"),
        ("r", DRAIN | {"Tags": ["blue"]}, 'unknown field "Tags"'),
        ("r", {"Tag": "blue", "Drain": True}, "select instances with"),
        ("r", DRAIN | {"ServiceID": "web1"}, "needs both Service and Node"),
        ("r", WEB, "at least one of"),
        ("r", {"Node": "n1", "Weight": 2}, "can only drain"),
        ("r", WEB | {"Weight": 65536}, "between 1 and 65535"),
        ("r", WEB | {"Weight": -1}, "between 1 and 65535"),
        ("r", WEB | {"AddTags": [""]}, "empty tag"),
        ("r", WEB | {"AddTags": ["t"] * 17}, "at most 16 tags"),
        ("r", DRAIN | {"Reason": "x" * 2048}, "at most 2048 bytes"),
    ],
)
def test_an_invalid_rule_is_rejected(path, rule, error):
    @with_api
    async def _(api):
        status, text = await api.request(f"PUT override/{path}", rule)
        assert (status, error in text) == (400, True), text
        assert await api.get("overrides") == []


def test_a_drain_covers_the_sidecar_and_survives_catalog_writes():
    @with_api
    async def _(api):
        await add_web(api)
        await api.register(Service=proxy(DestinationServiceID="web1"))
        rule = DRAIN | {"Node": "N1", "ServiceID": "WEB1", "Reason": "disk"}
        result = await api.ok("PUT override/r", rule)
        assert (result["Changed"], result["Override"]["Matches"]) == (2, 1)
        _, check = await api.get("health/node/n1")
        assert (check["Output"], check["Notes"]) == ("Drained by override: r", "disk")
        same_id = {"Node": "n1", "CheckID": "_service_maintenance:web1"}
        await api.ok("PUT catalog/deregister", same_id)
        await api.register(Check=same_id | {"ServiceID": "web1", "Status": "passing"})
        assert await healthy(api) == ["n2"]
        assert await healthy(api, "connect/web?passing") == []

        await api.ok("DELETE override/R")
        assert await healthy(api) == ["n1", "n2"]
        assert (await api.request("GET override/r"))[0] == 404


@pytest.mark.parametrize("destination", ["WEB1", ""])
@pytest.mark.parametrize("order", [*permutations(range(3))])
def test_a_drain_by_tag_covers_a_sidecar_with_other_tags(order, destination):
    blue, green = (WEB | {"ID": "web1", "Tags": [tag]} for tag in ("blue", "green"))
    rule = DRAIN | {"Tag": "blue", "AddTags": ["old"]}
    mesh = "connect/web?passing"

    @with_api
    async def _(api):
        steps = (
            api.register(Service=blue),
            api.register(Service=proxy(DestinationServiceID=destination)),
            api.ok("PUT override/r", rule),
        )
        for at in order:
            await steps[at]
        assert await healthy(api, mesh) == []
        assert await healthy(api, "connect/web?tag=old") == []
        api.server.state.restore([*api.server.state.snapshot().chunks()])
        assert await healthy(api, mesh) == []
        retag = {"Service": {"Verb": "set", "Node": "n1", "Service": green}}
        failure = {"KV": {"Verb": "get", "Key": "missing"}}
        assert (await api.request("PUT txn", [retag, failure]))[0] == 409
        assert await healthy(api, mesh) == []
        for service, nodes in (green, ["n1"]), (blue, []):
            await api.register(Service=service)
            assert await healthy(api, mesh) == nodes
        await api.ok("PUT catalog/deregister", {"Node": "n1", "ServiceID": "web1"})
        assert await healthy(api, mesh) == ["n1"]


def test_a_rule_for_the_name_of_a_sidecar_cannot_change_its_destination():
    @with_api
    async def _(api):
        await api.register(Service=proxy())
        await api.ok("PUT override/r", DRAIN | {"Service": "web-proxy"})
        assert await healthy(api, "connect/web?passing") == ["n1"]


def test_the_most_specific_weight_wins_and_caps_the_warning_weight():
    @with_api
    async def _(api):
        await add_web(api)
        await api.ok("PUT override/all", WEB | {"Weight": 2})
        await api.ok("PUT override/green", WEB | {"Tag": "green", "Weight": 50})
        await api.ok("PUT override/n2", WEB | {"Node": "n2", "Weight": 30})
        found = await api.get("catalog/service/web")
        assert [[*one["ServiceWeights"].values()] for one in found] == [[2, 2], [30, 4]]


def test_a_dry_run_reports_the_same_changes_and_writes_nothing():
    @with_api
    async def _(api):
        await add_web(api)
        live = WEB | {"AddTags": ["live"]}
        await api.ok("PUT override/live", live | {"Tag": "blue"})
        index = api.log.index
        planned = await api.ok("PUT override/live?dry-run", live | {"Tag": "green"})
        typo = await api.ok("PUT override/live?dry-run", live | {"Tag": "gren"})
        drain = await api.ok("PUT override/all?dry-run", DRAIN)
        assert (await api.ok("DELETE override/missing"))["Override"] is None
        assert api.log.index == index
        assert typo["Unavailable"] == [WEB | {"Tag": "live"}]
        assert drain["Unavailable"] == [WEB | {"Tag": ""}]

        done = await api.ok("PUT override/live", live | {"Tag": "green"})
        assert (done["Changes"], done["Unavailable"]) == (planned["Changes"], [])
        tags = [change["After"]["Tags"] for change in done["Changes"]]
        assert tags == [["blue"], ["green", "live"]]


def test_check_and_set_and_an_unchanged_rule():
    @with_api
    async def _(api):
        rule = (await api.ok("PUT override/r?cas=0", DRAIN))["Override"]
        index = rule["ModifyIndex"]
        assert not (await api.ok("PUT override/r?cas=0", DRAIN))["Applied"]
        assert not (await api.ok(f"DELETE override/r?cas={index + 1}"))["Applied"]
        assert (await api.ok(f"PUT override/r?cas={index}", rule))["Applied"]
        assert await api.get("override/r") == rule
        assert (await api.ok(f"DELETE override/r?cas={index}"))["Override"] == rule


def test_concurrent_writes_cannot_exceed_the_limit():
    @with_api
    async def _(api):
        writes = (api.request(f"PUT override/r{n}", DRAIN) for n in range(40))
        outcomes = await asyncio.gather(*writes, return_exceptions=True)
        assert {*map(type, outcomes[32:])} == {BadRequestError}
        assert len(await api.get("overrides")) == 32
        assert (await api.request("PUT override/r33", DRAIN))[0] == 400
        await api.ok("PUT override/r0", WEB | {"Weight": 2})
        await api.ok("PUT override/other", DRAIN | {"Node": "n1"})


def test_a_list_selects_by_name_or_by_matching_instance():
    @with_api
    async def _(api):
        await add_web(api)
        await api.ok("PUT override/a", DRAIN | {"Tag": "green"})
        await api.ok("PUT override/b", {"Node": "n1", "Drain": True})
        await api.ok("PUT override/c", DRAIN | {"Service": "db"})
        cases = {"service=WEB": "ab", "service=db": "c", "node=n1": "b", "node=n2": "a"}
        for query, names in cases.items():
            assert [r["Name"] for r in await api.get(f"overrides?{query}")] == [*names]


def test_an_older_server_blocks_new_rules_but_not_their_deletion():
    @with_api
    async def _(api):
        await api.ok("PUT override/r", DRAIN)
        api.server.older_servers.on_members(old_server())
        status, text = await api.request("PUT override/other?dry-run", DRAIN)
        assert (status, 'server "old" runs Consul' in text) == (400, True)
        await api.ok("DELETE override/r")
        assert await api.get("overrides") == []


async def check_ids(api, path):
    return [check["CheckID"] for check in await api.get(f"health/{path}")]


def test_a_node_drain_adds_a_node_check_that_ends_no_session():
    @with_api
    async def _(api):
        await api.ok("PUT override/r", {"Node": "n1", "Drain": True})
        await api.ok("PUT override/tag", {"Node": "n2", "Tag": "green", "Drain": True})
        await add_web(api)
        session = await api.ok("PUT session/create", {"Node": "n1", "NodeChecks": []})
        both = ["_node_maintenance", "_service_maintenance:web1"]
        assert await check_ids(api, "node/n1") == both
        assert await check_ids(api, "state/critical") == [*both, both[1]]
        await api.ok("PUT override/r", {"Node": "n1", "Drain": True, "Reason": "disk"})
        assert await api.get(f"session/info/{session['ID']}")
        await api.ok("DELETE override/r")
        assert await check_ids(api, "node/n1") == []


def test_a_sidecar_follows_the_weight_of_its_destination():
    canary, stable = (WEB | {"ID": "web1", "Tags": [t]} for t in ("canary", "stable"))

    @with_api
    async def _(api):
        async def weight():
            [sidecar] = await api.get("health/connect/web")
            return sidecar["Service"]["Weights"]["Passing"]

        await api.ok("PUT override/stable", WEB | {"Weight": 19})
        await api.ok("PUT override/canary", WEB | {"Tag": "canary", "Weight": 1})
        await api.register(Service=proxy(DestinationServiceID="web1") | {"ID": "a"})
        for service, expected in (stable, 19), (canary, 1):
            await api.register(Service=service)
            assert await weight() == expected
        api.restore_own_snapshot()
        retag = {"Service": {"Verb": "set", "Node": "n1", "Service": stable}}
        failure = {"KV": {"Verb": "get", "Key": "missing"}}
        assert (await api.request("PUT txn", [retag, failure]))[0] == 409
        assert await weight() == 1
        await api.register(Service=proxy() | {"ID": "a"})
        assert await weight() == 19


@pytest.mark.parametrize("is_deregistered", [False, True])
def test_a_registration_drops_the_copies_of_drains_but_a_mirror_keeps_them(
    is_deregistered,
):
    @with_api
    async def _(api):
        await add_web(api)
        await api.ok("PUT override/r", {"Node": "n1", "Drain": True})
        entry, _ = await api.get("health/service/web")
        if is_deregistered:
            await api.ok("PUT catalog/deregister", {"Node": "n1"})
        for node in "n1", "n2":
            checks = [check | {"Node": node} for check in entry["Checks"]]
            await api.register(node, Service=entry["Service"], Checks=checks)
        await api.ok("DELETE override/r")
        assert await healthy(api) == ["n1"]
        assert len(await check_ids(api, "node/n2")) == 2


def test_a_write_reports_that_only_warning_instances_remain():
    @with_api
    async def _(api):
        await add_web(api)
        check = {"CheckID": "c", "ServiceID": "web1", "Status": "warning"}
        await api.register("n2", Check=check)
        for rule, tags in (
            (WEB | {"Tag": "blue", "AddTags": ["live"]}, []),
            (WEB | {"Tag": "green", "AddTags": ["live"]}, ["live"]),
            (DRAIN | {"Node": "n1"}, [""]),
            (DRAIN | {"Node": "n2"}, []),
            (DRAIN, []),
        ):
            result = await api.ok("PUT override/r?dry-run", rule)
            assert [one["Tag"] for one in result["OnlyWarning"]] == tags


def test_a_write_reports_an_added_tag_that_was_registered_again():
    live = WEB | {"AddTags": ["live"]}

    @with_api
    async def _(api):
        async def kept(line, rule=None):
            result = await api.ok(line, rule)
            return [(one["Node"], one["Tag"]) for one in result["KeptTags"]]

        await add_web(api)
        await api.ok("PUT override/r", live | {"Tag": "blue"})
        assert await kept("DELETE override/r?dry-run") == []
        [entry] = await api.get("health/service/web?tag=live")
        await api.register(Service=entry["Service"])
        assert await kept("PUT override/r?dry-run", live) == []
        assert await kept("DELETE override/r?dry-run") == [("n1", "live")]
        switch = "PUT override/r?dry-run", live | {"Tag": "green"}
        assert await kept(*switch) == [("n1", "live")]
        await api.ok("PUT override/base", WEB | {"RemoveTags": ["live"]})
        assert await kept(*switch) == []


def test_the_leader_notes_the_node_id_which_is_no_change_of_the_rule():
    first, second = (f"00000000-0000-4000-8000-00000000000{n}" for n in (1, 2))
    rule = {"Node": "n1", "Drain": True, "NodeID": "ignored"}

    @with_api
    async def _(api):
        await api.register(ID=first)
        stored = (await api.ok("PUT override/r", rule))["Override"]
        assert stored["NodeID"] == first
        await api.register(ID=second)
        await api.ok("PUT override/r", rule)
        api.restore_own_snapshot()
        assert await api.get("override/r") == stored
        await api.ok("PUT override/r", rule | {"Reason": "new host"})
        await api.ok("PUT catalog/deregister", {"Node": "n1"})
        assert (await api.ok("PUT override/r", rule))["Override"]["NodeID"] == second
