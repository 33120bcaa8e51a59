"""The tags and weights that a check's output sets on its service."""

import asyncio
from dataclasses import replace

import pytest
from agent_fakes import CONFIG, agent_of

from pyconsul.config.definitions import CheckDefinition, ServiceDefinition
from pyconsul.types.durations import MINUTE
from pyconsul.types.errors import BadRequestError
from pyconsul.types.records import Weights

ROLE = {"id": "role", "ttl": MINUTE, "allowed_tags": ["primary", "replica"]}
DEFINED = (["pg", "replica"], 10, 2)


def database(*checks, tags=("pg", "replica"), **fields):
    role = CheckDefinition(**ROLE, allowed_weights=[0, 1, 5, 100])
    return ServiceDefinition(
        name="db",
        tags=list(tags),
        weights=Weights(passing=10, warning=2),
        checks=list(checks or [role]),
        **fields,
    )


def labels(agent):
    service = agent.service("db")
    assert {tuple(c.service_tags) for c in agent.checks_of("db")} <= {(*service.tags,)}
    return service.tags, service.weights.passing, service.weights.warning


def run(test, config=CONFIG, service=None):
    async def main():
        agent, catalog = agent_of(config)
        agent.load(config)
        if service is not None:
            await agent.register_service(service, "", replace_checks=False)
        try:
            await test(agent, catalog)
        finally:
            agent.stop_checks()

    asyncio.run(main())


@pytest.mark.parametrize(
    ("status", "output", "expected", "problem"),
    [
        ("passing", "OK set-tags=primary\n", (["pg", "primary"], 10, 2), ""),
        ("warning", "set-tags= set-weights=100,0", (["pg"], 100, 0), ""),
        ("passing", "set-weights=1", (["pg", "replica"], 1, 1), ""),
        ("passing", "fine, reset-tags=primary", DEFINED, ""),
        ("critical", "TTL expired: set-tags=primary", DEFINED, ""),
        (
            "passing",
            "set-tags=primary,admin",
            DEFINED,
            "'admin' is not in allowed_tags",
        ),
        ("passing", "set-tags=primary set-weights=7", DEFINED, "allowed_weights"),
        ("passing", "set-weights=0", DEFINED, "PASSING above 0"),
        ("passing", "set-weights=", DEFINED, "PASSING above 0"),
    ],
)
def test_only_the_latest_result_counts(status, output, expected, problem):
    async def test(agent, catalog):
        agent.update_ttl(
            "role", "passing", "set-tags=primary,replica set-weights=5", ""
        )
        await agent.sync.push()
        assert labels(agent) == (["pg", "replica", "primary"], 5, 2)
        agent.update_ttl("role", status, output, "")
        await agent.sync.push()
        assert labels(agent) == expected
        assert catalog.registered()[-1].service == agent.service("db")
        shown = agent.check("role").output
        assert problem in shown if problem else shown == output

    run(test, service=database())


def test_an_unchanged_result_is_not_synced():
    async def test(agent, catalog):
        for load in range(3):
            agent.update_ttl("role", "passing", f"set-tags=primary load={load}", "")
            await agent.sync.push()
        assert len(catalog.registered()) == 3  # The node, the service and one change.

    run(test, service=database())


def test_checks_combine_and_a_removed_check_is_undone():
    async def test(agent, catalog):
        agent.update_ttl("role", "passing", "set-tags=primary set-weights=5", "")
        agent.update_ttl("load", "passing", "set-tags=busy set-weights=1", "")
        agent.update_ttl("plain", "passing", "set-tags=replica", "")
        assert labels(agent) == (["pg", "busy", "primary"], 1, 1)
        await agent.deregister_check("load", "")
        assert labels(agent) == (["pg", "primary"], 5, 2)
        await agent.deregister_check("role", "")
        assert labels(agent) == DEFINED

    load = CheckDefinition(
        id="load", ttl=MINUTE, allowed_tags=["busy"], allowed_weights=[1]
    )
    plain = CheckDefinition(id="plain", ttl=MINUTE)
    run(test, service=database(*database().checks, load, plain))


def test_a_reload_keeps_the_tags_that_are_still_allowed():
    config = replace(CONFIG, services=(database(),), discard_check_output=True)

    async def test(agent, catalog):
        agent.update_ttl("role", "passing", "set-tags=primary", "")
        agent.reconfigure(replace(config, services=(database(tags=["v2"]),)))
        assert labels(agent) == (["v2", "primary"], 10, 2)
        role = CheckDefinition(**ROLE | {"allowed_tags": ["replica"]})
        agent.reconfigure(replace(config, services=(database(role),)))
        assert labels(agent) == DEFINED

    run(test, config)


def test_a_restart_restores_the_definition_and_the_ttl_result(tmp_path):
    async def before(agent, catalog):
        await agent.update_ttl("role", "passing", "set-tags=primary", "")

    async def after(agent, catalog):
        assert labels(agent) == (["pg", "primary"], 10, 2)
        await agent.update_ttl("role", "passing", "", "")
        assert labels(agent) == DEFINED

    config = replace(CONFIG, data_dir=str(tmp_path))
    run(before, config, database())
    run(after, config)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"allowed_tags": ["a,b"]}, "commas or spaces"),
        ({"allowed_tags": ["a"] * 129}, "at most 128"),
        ({"allowed_weights": [65536]}, "between 0 and 65535"),
        ({"ttl": 0, "tcp": "127.0.0.1:1", "interval": MINUTE}, "script, Docker"),
        ({}, "EnableTagOverride"),
    ],
)
def test_an_invalid_definition_is_rejected(fields, message):
    service = database(CheckDefinition(**ROLE | fields), enable_tag_override=True)
    with pytest.raises(BadRequestError, match=message):
        agent_of()[0].register_service(service, "", replace_checks=False)


def test_a_standalone_check_cannot_allow_tags():
    with pytest.raises(BadRequestError, match="inside a service definition"):
        agent_of()[0].register_check(CheckDefinition(**ROLE, service_id="db"), "")
