"""The settings for script checks also apply to stored checks and to sidecars."""

import asyncio
from dataclasses import replace

import pytest
from agent_fakes import CONFIG, agent_of

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.rules import parse
from pyconsul.config.definitions import (
    CheckDefinition,
    ConnectDefinition,
    ServiceDefinition,
)
from pyconsul.types.durations import HOUR
from pyconsul.types.errors import ConsulError, StartError

SCRIPT = CheckDefinition(
    check_id="script",
    name="s",
    args=["true"],
    interval=HOUR,
    status="passing",
    deregister_critical_service_after=HOUR,
)
DOCKER = CheckDefinition(
    check_id="docker", args=["true"], docker_container_id="c", interval=HOUR
)
TTL = CheckDefinition(check_id="ttl", ttl=HOUR)
WEB = ServiceDefinition(name="web", checks=[SCRIPT, DOCKER, TTL])


def started(folder, action=None, **settings):
    """Start an agent on ``folder``, await ``action(agent)``, and stop its checks."""

    async def run():
        config = replace(CONFIG, data_dir=str(folder), **settings)
        agent, _ = agent_of(config)
        agent.load(config)
        try:
            if action is not None:
                await action(agent)
        finally:
            agent.stop_checks()
        return agent

    return asyncio.run(run())


@pytest.fixture
def folder(tmp_path):
    started(
        tmp_path,
        lambda agent: agent.register_service(WEB, "", replace_checks=False),
        enable_script_checks=True,
    )
    return tmp_path


def test_a_forbidden_check_is_critical_and_returns_with_the_setting(folder, caplog):
    agent = started(folder, enable_local_script_checks=True)
    assert agent.forbidden_checks == {"script", "docker"}
    for check in map(agent.check, agent.forbidden_checks):
        assert (check.status, check.service_name) == ("critical", "web")
        assert "enable_script_checks is off" in check.output
    assert agent.counts()["check_monitors"] == 0
    assert "check=script service=web" in caplog.text
    agent = started(folder, enable_script_checks=True)
    assert (agent.counts()["check_monitors"], agent.forbidden_checks) == (1, set())


@pytest.mark.parametrize("allowed", [False, True])
def test_a_forbidden_check_deregisters_no_service(folder, allowed):
    alias = CheckDefinition(alias_service="web", deregister_critical_service_after=HOUR)

    async def wait(agent):
        proxy = ServiceDefinition(name="proxy", check=alias)
        await agent.register_service(proxy, "", replace_checks=False)
        agent.reap(agent._clock() + 7200)

    left = started(folder, wait, enable_script_checks=allowed).services().keys()
    assert left == (set() if allowed else {"web", "proxy"})


def test_a_replacement_has_its_whole_time_to_pass(folder):
    async def replace_later(agent):
        agent.local.set_critical_since("script", agent._clock() - 7200)
        ttl = CheckDefinition(
            name="script",
            service_id="web",
            ttl=HOUR,
            deregister_critical_service_after=HOUR,
        )
        await agent.register_check(ttl, "")
        agent.reap(agent._clock())

    assert started(folder, replace_later).check("script").output == ""


@pytest.mark.parametrize(
    ("action", "left"),
    [
        (lambda agent: agent.deregister_check("script", ""), {"docker"}),
        (lambda agent: agent.deregister_service("web", ""), set()),
        (
            lambda agent: agent.register_check(
                CheckDefinition(name="script", ttl=HOUR), ""
            ),
            {"docker"},
        ),
        (
            lambda agent: agent.register_service(
                ServiceDefinition(name="web"), "", replace_checks=True
            ),
            set(),
        ),
    ],
)
def test_a_forbidden_check_is_removed_like_any_other(folder, action, left):
    assert started(folder, action).forbidden_checks == left
    assert started(folder).forbidden_checks == left


@pytest.mark.parametrize("service", ["web", "other"])
def test_only_its_owner_can_remove_a_forbidden_check(folder, service):
    agent = started(folder)
    rules = parse(f'service "{service}" {{ policy = "write" }}')
    writes = agent.record_writes(Authorizer(rules, default_allow=False))
    assert writes.check(agent.node_name, "script") == (service == "web")


def test_a_restart_in_place_fails_only_if_it_would_stop_a_check(folder):
    states = {}

    async def hand_over(agent):
        states.clear()
        states.update(agent.check_states())

    async def take_over(agent):
        agent.restore_checks(states)

    started(folder, hand_over, enable_script_checks=True)
    with pytest.raises(StartError, match=r"deregister these checks: docker, script$"):
        started(folder, take_over)
    started(folder, hand_over)
    assert started(folder, take_over).check("script").status == "critical"


def test_a_sidecar_from_the_api_needs_the_setting(tmp_path):
    sidecar = ConnectDefinition(sidecar_service=ServiceDefinition(check=SCRIPT))
    service = ServiceDefinition(name="web", port=80, connect=sidecar)

    def register(agent):
        return agent.register_service(service, "", replace_checks=False)

    with pytest.raises(ConsulError, match="Scripts are disabled"):
        started(tmp_path, register, enable_local_script_checks=True)
    assert "script" in started(tmp_path, register, enable_script_checks=True).checks()
