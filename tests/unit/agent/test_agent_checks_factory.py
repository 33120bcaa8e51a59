"""From definitions to runners; aliases of this node and of others."""

from __future__ import annotations

import asyncio
from asyncio import Future
from itertools import pairwise
from random import Random
from typing import Any

import jumping_time
import pytest
from check_runners import ignore
from local_fakes import local_state

from pyconsul.agent.checks.alias import LocalAlias, RemoteAlias
from pyconsul.agent.checks.factory import RunnerFactory, check_tls
from pyconsul.agent.checks.runner import ProbeLimiter, TimedRunner
from pyconsul.agent.checks.ttl import TtlRunner
from pyconsul.config.definitions import CheckDefinition
from pyconsul.config.model import AgentConfig
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Reply
from pyconsul.types.records import HealthCheck, Node, NodeService, NodeServices


class Servers:
    """Answers ``Health.NodeChecks`` with what is put in, in turn."""

    def __init__(self) -> None:
        self.answers: list[Reply | ConsulError] = []
        self.asked: list[Any] = []
        self.drained = asyncio.Event()

    def call(self, method: str, args: Any) -> Reply | Future[Reply]:
        assert method == "Health.NodeChecks"
        self.asked.append(args)
        if not self.answers:
            self.drained.set()
            return asyncio.get_running_loop().create_future()
        answer = self.answers.pop(0)
        if isinstance(answer, ConsulError):
            raise answer
        return answer


def factory(caller: Any = None, output_max: int = 100) -> RunnerFactory:
    local = local_state(node_id="", address="127.0.0.1")
    return RunnerFactory(local, caller, Random(1), ProbeLimiter(), output_max)


@pytest.mark.parametrize(
    "fields",
    [
        {"http": "http://a/"},
        {"tcp": "a:1", "tcp_use_tls": True},
        {"udp": "a:1"},
        {"args": ["true"]},
        {"args": ["true"], "docker_container_id": "c"},
        {"grpc": "a:1", "grpc_use_tls": True},
        {"h2ping": "a:1"},
        {"os_service": "web"},
    ],
)
def test_every_timed_kind_has_a_runner(fields: dict[str, Any]) -> None:
    definition = CheckDefinition(interval=10 * SECOND, **fields)
    assert isinstance(factory().make("c", definition, ignore), TimedRunner)


def test_kinds_without_an_interval() -> None:
    make = factory().make
    assert isinstance(make("c", CheckDefinition(ttl=SECOND), ignore), TtlRunner)
    local = CheckDefinition(alias_service="web")
    assert isinstance(make("c", local, ignore), LocalAlias)
    own = CheckDefinition(alias_service="web", alias_node="n1")
    assert isinstance(make("c", own, ignore), LocalAlias)
    remote = CheckDefinition(alias_node="n2")
    assert isinstance(make("c", remote, ignore), RemoteAlias)
    assert make("c", CheckDefinition(), ignore) is None


@pytest.mark.parametrize(("asked", "kept"), [(0, 100), (10, 10), (5000, 100)])
def test_a_check_may_lower_the_size_of_its_output(asked: int, kept: int) -> None:
    definition = CheckDefinition(ttl=SECOND, output_max_size=asked)
    runner = factory().make("c", definition, ignore)
    assert isinstance(runner, TtlRunner)
    assert runner.truncate("x" * 9999).startswith("x" * kept + " ... (captured")


def test_times_below_the_minimum_are_said(caplog: pytest.LogCaptureFixture) -> None:
    definition = CheckDefinition(
        tcp="a:1", interval=1, deregister_critical_service_after=SECOND
    )
    factory().make("c", definition, ignore)
    assert "check has interval below minimum: check=c minimum_interval=1s" in (
        caplog.text
    )
    assert "deregister interval below minimum" in caplog.text


def test_a_thousand_checks_start_spread_out() -> None:
    class Loop:
        def __init__(self) -> None:
            self.is_delayed: list[float] = []

        def time(self) -> float:
            return 0.0

        def call_later(self, delay: float, *_: Any) -> None:
            self.is_delayed.append(delay)

    loop = Loop()
    made = factory()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio, "get_running_loop", lambda: loop)
        for at in range(1000):
            definition = CheckDefinition(tcp="a:1", interval=10 * SECOND)
            runner = made.make(f"c{at}", definition, ignore)
            assert isinstance(runner, TimedRunner)
            runner.start()
    seconds = [int(delay) for delay in loop.is_delayed]
    counts = [seconds.count(second) for second in range(10)]
    assert sum(counts) == 1000
    assert min(counts) > 60
    assert max(counts) < 140


def test_the_agents_certificate_is_shown_only_when_asked_for() -> None:
    raw: dict[str, Any] = {"ca_file": "ca", "cert_file": "cert", "key_file": "key"}
    assert check_tls(AgentConfig(node_name="n", raw=raw)).cert_file == ""
    raw["enable_agent_tls_for_checks"] = True
    tls = check_tls(AgentConfig(node_name="n", raw=raw))
    assert (tls.ca_file, tls.cert_file, tls.key_file) == ("ca", "cert", "key")
    nested = {"enable_agent_tls_for_checks": True, "tls": {"defaults": raw}}
    assert check_tls(AgentConfig(node_name="n", raw=nested)).cert_file == "cert"


def test_an_alias_follows_a_local_service() -> None:
    async def run() -> list[tuple[str, str]]:
        seen: list[tuple[str, str]] = []
        made = factory()
        runner = made.make(
            "alias",
            CheckDefinition(alias_service="web"),
            lambda status, output: seen.append((status, output)),
        )
        assert isinstance(runner, LocalAlias)
        runner.start()
        made.local.add_service(NodeService(id="web", service="web"))
        await asyncio.sleep(0)
        check = HealthCheck(
            check_id="c", name="c", status="critical", service_id="web", output="no"
        )
        made.local.add_check(check, 0.0)
        await asyncio.sleep(0)
        runner.stop()
        made.local.remove_check("c")
        await asyncio.sleep(0)
        return seen

    assert asyncio.run(run()) == [
        ("critical", "Service web could not be found on node n1"),
        ("passing", "No checks found."),
        ("critical", 'Aliased check "c" failing: no'),
    ]


def test_a_result_evaluates_only_the_aliases_that_it_can_affect() -> None:
    async def run() -> None:
        made, seen, others = factory(), [], []
        local, runners = made.local, []
        for name in ("web", "db", ""):
            if name:
                local.add_service(NodeService(id=name, service=name))
            check = HealthCheck(
                check_id=f"{name}-up", service_id=name, status="passing"
            )
            local.add_check(check, 0.0)
            definition = CheckDefinition(alias_service=name, alias_node="n1")
            runners.append(
                made.make(
                    f"{name}-alias",
                    definition,
                    lambda status, _, name=name: seen.append((name, status)),
                )
            )
        for runner in runners:
            runner.start()
        local.on_change.append(lambda: others.append("called"))

        async def after(check_id, status, output=""):
            seen.clear()
            local.update_check(check_id, status, output, 0.0)
            await asyncio.sleep(0)
            return sorted(seen)

        assert await after("web-up", "warning", "slow") == [("web", "warning")]
        assert await after("web-up", "warning", "slower") == [("web", "warning")]
        assert await after("-up", "passing", "load 0.5") == []
        failing = [(name, "critical") for name in ("", "db", "web")]
        assert await after("-up", "critical") == failing
        recovered = [("", "passing"), ("db", "passing"), ("web", "warning")]
        assert await after("-up", "passing") == recovered
        for runner in runners:
            runner.stop()
        assert (others, local.on_result) == ([], {})

    asyncio.run(run())


def test_a_remote_alias_reports_from_the_second_failure_on() -> None:
    async def run() -> tuple[list[tuple[str, str]], Servers]:
        seen: list[tuple[str, str]] = []
        servers = Servers()
        check = HealthCheck(check_id="c", name="c", status="warning", output="meh")
        servers.answers = [
            Reply([check], 7),
            ConsulError("gone"),
            ConsulError("still gone"),
            Reply([check], 9),
        ]
        runner = RemoteAlias(
            "a", "n2", "", servers, lambda status, output: seen.append((status, output))
        )
        with pytest.MonkeyPatch.context() as patch:
            real = asyncio.sleep

            async def at_once(seconds: float) -> None:
                await real(0)

            patch.setattr(asyncio, "sleep", at_once)
            runner.start()
            async with asyncio.timeout(60):
                await servers.drained.wait()
        runner.stop()
        return seen, servers

    seen, servers = asyncio.run(run())
    aliased = ("warning", 'Aliased check "c" failing: meh')
    failed = "Failure checking aliased node or service: still gone"
    assert seen == [aliased, ("critical", failed), aliased]
    assert [args.min_query_index for args in servers.asked] == [0, 7, 0, 0, 9]
    assert servers.asked[0].allow_stale


class Catalog:
    """One node with one service and no checks, for who has the token."""

    def call(self, method: str, args: Any) -> Reply | Future[Reply]:
        if args.min_query_index:
            return asyncio.get_running_loop().create_future()
        if method == "Health.NodeChecks":
            return Reply([], 7)
        is_seen = (args.node, args.token) == ("n2", "own")
        found = NodeServices(node=Node(node="n2"), services=[NodeService(id="web")])
        return Reply(found if is_seen else None, 7)


@pytest.mark.parametrize(
    ("node", "service", "expected"),
    [
        ("n2", "web", ("passing", "No checks found.")),
        ("n2", "", ("passing", "No checks found.")),
        ("n2", "db", ("critical", "Service db could not be found on node n2")),
        ("n3", "web", ("critical", "Service web could not be found on node n3")),
        ("n3", "", ("critical", "Node n3 could not be found")),
    ],
)
def test_a_remote_alias_of_what_is_not_there_is_critical(
    node: str, service: str, expected: tuple[str, str]
) -> None:
    async def run() -> tuple[str, str]:
        made = factory(Catalog())
        check = HealthCheck(check_id="a", name="a")
        made.local.add_check(check, 0.0, "own")
        told: Future[tuple[str, str]] = asyncio.get_running_loop().create_future()
        definition = CheckDefinition(alias_node=node, alias_service=service)
        runner = made.make("a", definition, lambda *seen: told.set_result(seen))
        assert runner is not None
        runner.start()
        try:
            return await told
        finally:
            runner.stop()

    assert asyncio.run(run()) == expected


def test_a_remote_alias_backs_off_after_three_failures() -> None:
    times: list[float] = []

    class Unreachable:
        def call(self, method: str, args: Any) -> Reply:
            times.append(asyncio.get_running_loop().time())
            raise ConsulError("unreachable")

    async def run() -> None:
        alias = RemoteAlias("a", "n2", "web", Unreachable(), lambda *_: None)
        alias.start()
        await asyncio.sleep(200)
        alias.stop()

    jumping_time.run(run)
    delays = [round(later - earlier) for earlier, later in pairwise(times)]
    assert delays == [1, 1, 1, 2, 4, 8, 16, 32, 60, 60]


def test_a_remote_alias_restarts_its_query_with_a_changed_token() -> None:
    asked: list[str] = []
    tokens, on_change = ["old"], []

    class Blocking:
        def call(self, method: str, args: Any) -> asyncio.Future[Reply]:
            asked.append(args.token)
            return asyncio.get_running_loop().create_future()

    async def run() -> None:
        alias = RemoteAlias(
            "a", "n2", "web", Blocking(), lambda *_: None, lambda: tokens[-1], on_change
        )
        alias.start()
        for token in ("old", "new", "new"):
            tokens.append(token)
            on_change[0]()
            await asyncio.sleep(1)
        alias.stop()

    jumping_time.run(run)
    assert (asked, on_change) == (["old", "new"], [])
