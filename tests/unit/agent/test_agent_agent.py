"""Registration, restoring, maintenance, reaping and events of one agent."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from dataclasses import replace as with_changes
from pathlib import Path
from random import Random
from typing import Any

import jumping_time
import msgspec
import pytest
from agent_fakes import CONFIG, Catalog, agent_of
from local_fakes import local_state
from msgspec.structs import replace

from pyconsul.agent.api.events import EventLog, matches_filters, validate_event
from pyconsul.agent.local.anti_entropy import AntiEntropy
from pyconsul.agent.local.from_files import validate_definitions
from pyconsul.config.definitions import (
    CheckDefinition,
    ConnectDefinition,
    ServiceDefinition,
    dns_name_error,
)
from pyconsul.types.durations import MINUTE, SECOND
from pyconsul.types.errors import (
    BadRequestError,
    ConsulError,
    NoLeaderError,
    NotFoundError,
    PermissionDeniedError,
    StartError,
)
from pyconsul.types.records import HealthCheck, NodeService, ServiceAddress, UserEvent


def ttl_service(name: str, **fields: Any) -> ServiceDefinition:
    return ServiceDefinition(
        name=name, check=CheckDefinition(ttl=30 * SECOND), **fields
    )


def test_names_that_dns_cannot_ask_for_are_warned_of_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def run() -> None:
        agent, _ = agent_of()
        odd = ServiceDefinition(name="büro", tags=["x" * 64, "v2"])
        for service in (odd, ServiceDefinition(name="web", tags=["v2"]), odd):
            await agent.register_service(service, "", replace_checks=False)

    with caplog.at_level("DEBUG", "agent"):
        asyncio.run(run())
    said = [(r.levelname, r.args) for r in caplog.records if "via DNS" in r.message]
    assert said == [
        ("WARNING", (dns_name_error("a b"), "büro")),
        ("DEBUG", (dns_name_error("x" * 64), "x" * 64)),
    ]


def test_a_service_is_told_with_its_check_before_the_answer() -> None:
    async def run() -> None:
        agent, catalog = agent_of()
        await agent.register_service(ttl_service("web"), "secret", replace_checks=False)
        _, service = catalog.registered()
        assert service.token == "secret"
        assert service.service is not None
        assert service.check is not None
        assert service.check.check_id == "service:web"
        agent.stop_checks()

    asyncio.run(run())


def test_a_failing_sync_does_not_fail_the_registration() -> None:
    async def run() -> None:
        agent, catalog = agent_of()
        catalog.refusal = NoLeaderError()
        await agent.register_service(ttl_service("web"), "", replace_checks=False)
        assert "web" in agent.services()
        catalog.refusal = None
        assert await agent.sync.push()
        assert catalog.registered()[-1].service is not None
        agent.stop_checks()

    asyncio.run(run())


def test_reports_move_a_ttl_check_and_nothing_else() -> None:
    async def run() -> None:
        agent, _ = agent_of()
        await agent.register_service(ttl_service("web"), "", replace_checks=False)
        agent.update_ttl("service:web", "passing", "fine", "")
        check = agent.checks()["service:web"]
        assert (check.status, check.output) == ("passing", "fine")
        with pytest.raises(NotFoundError, match='Unknown check ID "nope"'):
            agent.update_ttl("nope", "passing", "", "")
        await agent.register_service(ttl_service("web"), "", replace_checks=False)
        assert agent.checks()["service:web"].status == "passing"
        agent.stop_checks()

    asyncio.run(run())


def test_sidecars_come_and_go_with_their_service() -> None:
    async def run() -> None:
        agent, _ = agent_of()
        parent = ServiceDefinition(
            name="web",
            port=80,
            connect=ConnectDefinition(sidecar_service=ServiceDefinition()),
        )
        await agent.register_service(parent, "", replace_checks=False)
        sidecar = agent.services()["web-sidecar-proxy"]
        assert sidecar.port == 21000
        assert sidecar.proxy is not None
        assert sidecar.proxy["LocalServicePort"] == 80
        await agent.register_service(
            replace(parent, name="api"), "", replace_checks=False
        )
        assert agent.services()["api-sidecar-proxy"].port == 21001
        await agent.register_service(parent, "", replace_checks=False)
        assert agent.services()["web-sidecar-proxy"].port == 21000
        await agent.deregister_service("web", "")
        assert set(agent.services()) == {"api", "api-sidecar-proxy"}
        assert {check.service_id for check in agent.checks().values()} == {
            "api-sidecar-proxy"
        }
        agent.stop_checks()

    asyncio.run(run())


def test_scripts_need_permission_from_the_api() -> None:
    async def run() -> None:
        script = CheckDefinition(name="s", args=["true"], interval=SECOND)
        agent, _ = agent_of()
        with pytest.raises(ConsulError, match="Scripts are disabled"):
            agent.register_check(script, "")
        allowed, _ = agent_of(with_changes(CONFIG, enable_script_checks=True))
        await allowed.register_check(script, "")
        assert allowed.checks()["s"].type == "script"
        allowed.stop_checks()

    asyncio.run(run())


@pytest.mark.parametrize(
    ("definition", "text"),
    [
        (ServiceDefinition(), "Missing service name"),
        (ServiceDefinition(name="a", address="::"), "Invalid service address"),
        (
            ServiceDefinition(name="a", checks=[CheckDefinition()]),
            "Invalid check: TTL must be > 0 for TTL checks",
        ),
        (
            ServiceDefinition(name="a", kind="mesh-gateway"),
            "Port must be non-zero for a mesh-gateway",
        ),
    ],
)
def test_refused_services(definition: ServiceDefinition, text: str) -> None:
    agent, _ = agent_of()
    with pytest.raises(BadRequestError, match=text):
        agent.register_service(definition, "", replace_checks=False)
    assert agent.services() == {}


def test_maintenance_keeps_its_first_reason() -> None:
    async def run() -> None:
        agent, _ = agent_of()
        await agent.node_maintenance(True, "disk", "")
        await agent.node_maintenance(True, "again", "")
        assert agent.checks()["_node_maintenance"].notes == "disk"
        await agent.node_maintenance(False, "", "")
        assert agent.checks() == {}
        with pytest.raises(NotFoundError, match='Unknown service ID "x"'):
            agent.service_maintenance("x", True, "", "")

    asyncio.run(run())


def test_what_was_registered_is_there_after_a_restart(tmp_path: Path) -> None:
    config = with_changes(CONFIG, data_dir=str(tmp_path))

    async def first() -> None:
        agent, _ = agent_of(config)
        await agent.register_service(
            ttl_service("web", tags=["a"]), "tok", replace_checks=False
        )
        silent = CheckDefinition(name="silent", ttl=MINUTE, status="passing")
        await agent.register_check(silent, "")
        await agent.node_maintenance(True, "why", "")
        await agent.update_ttl("service:web", "passing", "fine", "")
        await agent.register_service(
            ServiceDefinition(name="gone"), "", replace_checks=False
        )
        await agent.deregister_service("gone", "")
        agent.stop_checks()

    async def second() -> None:
        agent, _ = agent_of(config)
        agent.load(config)
        assert set(agent.services()) == {"web"}
        assert agent.services()["web"].tags == ["a"]
        assert agent.local.service_token("web") == "tok"
        checks = agent.checks()
        assert checks["service:web"].status == "passing"
        assert checks["silent"].status == "critical"
        assert checks["_node_maintenance"].notes == "why"
        await agent.update_ttl("service:web", "warning", "", "")
        agent.stop_checks()

    asyncio.run(first())
    asyncio.run(second())
    modes = {path.stat().st_mode & 0o777 for path in (tmp_path / "services").iterdir()}
    assert modes == {0o600}


def test_files_win_over_what_was_registered(tmp_path: Path) -> None:
    config = with_changes(CONFIG, data_dir=str(tmp_path))

    async def run() -> None:
        agent, _ = agent_of(config)
        await agent.register_service(
            ServiceDefinition(name="web", port=1), "", replace_checks=False
        )
        from_file = ServiceDefinition(name="web", port=2)
        again, _ = agent_of(config)
        again.load(with_changes(config, services=(from_file,)))
        assert again.services()["web"].port == 2
        # Files are written off the loop; any order waits for those before it.
        await again.deregister_check("unknown", "")
        assert list((tmp_path / "services").iterdir()) == []

    asyncio.run(run())


def test_damaged_files_are_skipped(tmp_path: Path) -> None:
    config = with_changes(CONFIG, data_dir=str(tmp_path))
    for kind in ("services", "checks"):
        (tmp_path / kind).mkdir()
        (tmp_path / kind / "x").write_bytes(b"{")
        (tmp_path / kind / "y.tmp").write_bytes(b"{}")
    agent, _ = agent_of(config)
    agent.load(config)
    assert agent.services() == {}
    assert agent.checks() == {}


def test_a_wrong_check_in_a_file_names_itself() -> None:
    lost = CheckDefinition(name="a", ttl=1, service_id="nope")
    agent, _ = agent_of()
    with pytest.raises(StartError) as caught:
        agent.load(with_changes(CONFIG, checks=(lost,)))
    assert str(caught.value) == (
        "Failed to register check 'a': ServiceID \"nope\" does not exist"
    )


@pytest.mark.parametrize(
    ("definition", "text"),
    [
        (CheckDefinition(ttl=1), "Failed to register check '': CheckID missing"),
    ],
)
def test_checks_of_files_are_looked_at(definition: CheckDefinition, text: str) -> None:
    with pytest.raises(StartError) as caught:
        validate_definitions(with_changes(CONFIG, checks=(definition,)))
    assert str(caught.value) == text


@pytest.mark.parametrize(
    ("name", "address", "version"),
    [
        ("lan_ipv4", "::1", 4),
        ("wan_ipv4", "host", 4),
        ("lan_ipv6", "10.0.0.1", 6),
        ("wan_ipv6", "", 6),
    ],
)
def test_tagged_addresses_are_of_their_family(
    name: str, address: str, version: int
) -> None:
    text = f'Service tagged address "{name}" must be a valid ipv{version} address'
    tagged = {name: ServiceAddress(address=address, port=1)}
    refused = ServiceDefinition(name="a", tagged_addresses=tagged)
    agent, _ = agent_of()
    with pytest.raises(ConsulError) as caught:
        agent.register_service(refused, "", replace_checks=False)
    assert str(caught.value) == text
    assert agent.services() == {}
    with pytest.raises(StartError, match=f'Failed to register service "a": {text}'):
        agent.load(with_changes(CONFIG, services=(refused,)))
    good = {"lan_ipv4": "10.0.0.1", "wan_ipv6": "fd00::1", "lan": "any.host"}
    agent.load(
        with_changes(
            CONFIG,
            services=(
                ServiceDefinition(
                    name="a",
                    tagged_addresses={
                        key: ServiceAddress(address=one) for key, one in good.items()
                    },
                ),
            ),
        )
    )
    assert list(agent.services()) == ["a"]


def test_services_critical_for_too_long_are_removed() -> None:
    now = 0.0

    async def run() -> None:
        nonlocal now
        agent, _ = agent_of(clock=lambda: now)
        check = CheckDefinition(
            ttl=SECOND * 3600, deregister_critical_service_after=SECOND
        )
        await agent.register_service(
            ServiceDefinition(name="web", check=check), "", replace_checks=False
        )
        agent.reap(59.0)
        assert "web" in agent.services()
        now = 61.0
        agent.reap(now)
        assert agent.services() == {}
        assert agent.checks() == {}

    asyncio.run(run())


def test_reload_takes_new_files_and_keeps_states() -> None:
    async def run() -> None:
        old = ttl_service("web")
        agent, _ = agent_of()
        agent.load(with_changes(CONFIG, services=(old, ServiceDefinition(name="x"))))
        agent.update_ttl("service:web", "passing", "fine", "")
        agent.reconfigure(with_changes(CONFIG, services=(old,), node_meta={"a": "b"}))
        assert set(agent.services()) == {"web"}
        assert agent.checks()["service:web"].status == "passing"
        assert agent.local.options.meta["a"] == "b"
        agent.stop_checks()

    asyncio.run(run())


@pytest.mark.parametrize("seed", range(2))
def test_a_reload_gives_each_check_the_owner_in_its_file(seed: int) -> None:
    async def run() -> None:
        random = Random(seed)
        agent, _ = agent_of()
        agent.load(CONFIG)
        for _ in range(60):
            names = random.sample("abc", random.randint(0, 3))
            ids = random.sample("wxyz", random.randint(0, 4))
            owners = {check_id: random.choice(["", *names]) for check_id in ids}
            checks = {
                name: [
                    CheckDefinition(check_id=check_id, name=check_id, ttl=MINUTE)
                    for check_id in ids
                    if owners[check_id] == name
                ]
                for name in ("", *names)
            }
            services = [ServiceDefinition(name=n, checks=checks[n]) for n in names]
            agent.reconfigure(
                with_changes(CONFIG, services=(*services,), checks=(*checks[""],))
            )
            found = {key: check.service_id for key, check in agent.checks().items()}
            assert found == owners
        agent.stop_checks()

    asyncio.run(run())


def with_sidecar(name: str, port: int) -> ServiceDefinition:
    sidecar = ServiceDefinition(check=CheckDefinition(ttl=30 * SECOND))
    return ttl_service(
        name, port=port, connect=ConnectDefinition(sidecar_service=sidecar)
    )


def files_in(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize("files_that_fit", range(4))
def test_a_registration_on_a_full_disk_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files_that_fit: int
) -> None:
    async def run() -> None:
        agent, catalog = agent_of(with_changes(CONFIG, data_dir=str(tmp_path)))
        await agent.register_service(with_sidecar("web", 1), "", replace_checks=False)
        before = agent.services(), agent.checks(), len(catalog.calls)
        files = files_in(tmp_path)
        space = threading.Semaphore(files_that_fit)

        def fsync(descriptor: int) -> None:
            if not space.acquire(blocking=False):
                raise OSError(errno.ENOSPC, "No space left on device")

        monkeypatch.setattr(os, "fsync", fsync)
        for register in (
            lambda: agent.register_service(
                with_sidecar("web", 2), "", replace_checks=True
            ),
            lambda: agent.register_service(ttl_service("db"), "", replace_checks=False),
            lambda: agent.register_check(CheckDefinition(name="c", ttl=SECOND), ""),
            lambda: agent.node_maintenance(True, "", ""),
        ):
            with pytest.raises(ConsulError, match=r"not applied.*No space left"):
                await register()
        assert (agent.services(), agent.checks(), len(catalog.calls)) == before
        assert {path: path.read_bytes() for path in files} == files
        # A heartbeat still counts, and its failure does not affect other requests.
        heartbeat = agent.update_ttl("service:web", "passing", "", "")
        await agent.deregister_check("service:web-sidecar-proxy", "")
        with pytest.raises(ConsulError, match="updated, but its result was not saved"):
            await heartbeat
        assert agent.checks()["service:web"].status == "passing"
        agent.stop_checks()

    asyncio.run(run())


def test_a_restarted_agent_removes_only_a_services_own_sidecar(tmp_path: Path) -> None:
    async def run() -> None:
        config = with_changes(CONFIG, data_dir=str(tmp_path))
        agent, _ = agent_of(config)
        for definition in (
            with_sidecar("a", 1),
            ttl_service("b"),
            ttl_service("b-sidecar-proxy"),
        ):
            await agent.register_service(definition, "", replace_checks=False)
        agent.stop_checks()
        again, _ = agent_of(config)
        again.load(config)
        for name in "ab":
            await again.deregister_service(name, "")
        assert list(again.services()) == ["b-sidecar-proxy"]
        again.stop_checks()

    asyncio.run(run())


def test_only_a_stored_native_service_can_lack_a_port(
    tmp_path: Path, monkeypatch
) -> None:
    async def run() -> None:
        config = with_changes(CONFIG, data_dir=str(tmp_path))
        agent, _ = agent_of(config)
        native = ServiceDefinition(name="a", connect=ConnectDefinition(native=True))
        with pytest.raises(ConsulError, match="Port or SocketPath must be set"):
            await agent.register_service(native, "", replace_checks=False)
        with monkeypatch.context() as earlier:
            earlier.setattr(
                "pyconsul.agent.local.records.native_problems", lambda *_, **__: []
            )
            await agent.register_service(native, "", replace_checks=False)
        again, _ = agent_of(config)
        again.load(config)
        assert again.services()["a"].port == 0

    asyncio.run(run())


def test_concurrent_registrations_get_different_sidecar_ports(tmp_path: Path) -> None:
    async def run() -> None:
        agent, _ = agent_of(with_changes(CONFIG, data_dir=str(tmp_path)))
        await asyncio.gather(
            *(
                agent.register_service(with_sidecar(name, 1), "", replace_checks=False)
                for name in "abc"
            )
        )
        assert len({agent.service(f"{n}-sidecar-proxy").port for n in "abc"}) == 3
        # A check is rejected if its service is removed while the file is written.
        check = CheckDefinition(name="late", service_id="a", ttl=SECOND)
        late = agent.register_check(check, "")
        await agent.deregister_service("a", "")
        with pytest.raises(ConsulError, match="does not exist"):
            await late
        agent.stop_checks()

    asyncio.run(run())


@pytest.mark.parametrize("restart", [False, True])
def test_files_override_the_api_after_a_reload_or_restart(
    tmp_path: Path, restart: bool
) -> None:
    async def run() -> None:
        config = with_changes(
            CONFIG,
            data_dir=str(tmp_path),
            services=(ttl_service("a", port=1), with_sidecar("b", 1), ttl_service("c")),
            checks=(CheckDefinition(name="disk", notes="file", ttl=MINUTE),),
        )
        agent, _ = agent_of(config)
        agent.load(config)
        services, checks = agent.services(), agent.checks()
        for name in ("a", "b-sidecar-proxy"):
            override = ServiceDefinition(name=name, port=5)
            await agent.register_service(override, "", replace_checks=False)
        for name in ("disk", "service:c"):
            check = CheckDefinition(name=name, notes="api", ttl=MINUTE)
            await agent.register_check(check, "")
        extra = CheckDefinition(name="extra", service_id="a", ttl=MINUTE)
        await agent.register_check(extra, "")
        if restart:
            agent.stop_checks()
            agent, _ = agent_of(config)
            agent.load(config)
        else:
            agent.reconfigure(config)
        await agent.deregister_check("unknown", "")  # This waits for the deletions.
        assert agent.service("a").port == 1
        assert agent.service("b-sidecar-proxy").kind == "connect-proxy"
        assert agent.services().keys() == services.keys()
        assert agent.checks() == {**checks, "extra": agent.check("extra")}
        assert len(files_in(tmp_path)) == 1
        agent.stop_checks()

    asyncio.run(run())


def test_anti_entropy_survives_refusals() -> None:
    async def run() -> None:
        catalog = Catalog()
        state = local_state()
        sync = AntiEntropy(state, catalog, Random(1), lambda: 0.0)
        state.add_service(NodeService(id="web", service="web"))
        catalog.refusal = PermissionDeniedError()
        assert await sync.push()
        assert next(state.steps(), None) is None
        state.add_check(HealthCheck(check_id="c"), 0.0)
        catalog.refusal = NoLeaderError()
        assert not await sync.push()
        assert next(state.steps(), None) is not None

    asyncio.run(run())


def test_the_sync_task_pushes_what_changes() -> None:
    async def run() -> None:
        agent, catalog = agent_of()
        task = asyncio.ensure_future(agent.run())
        agent.local.add_service(NodeService(id="web", service="web"))
        agent.sync.trigger()
        for _ in range(20):
            await asyncio.sleep(0)
        assert [one.service.id for one in catalog.registered() if one.service] == [
            "web"
        ]
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    asyncio.run(run())


@pytest.mark.parametrize("is_server", [False, True])
def test_only_a_server_reports_a_stalled_check_and_avoids_stale_reads(is_server):
    async def run() -> None:
        state, catalog, reports = local_state(), Catalog(), []
        clock = asyncio.get_running_loop().time
        sync = AntiEntropy(state, catalog, Random(1), clock, is_server=is_server)
        sync.on_synced = reports.append
        task = asyncio.ensure_future(sync.run())
        await asyncio.sleep(1)
        assert catalog.calls[0][1].allow_stale is not is_server
        catalog.refusal = NoLeaderError()
        state.add_check(HealthCheck(check_id="c"), clock())
        sync.trigger()
        await asyncio.sleep(3)
        assert reports == ([True, False] if is_server else [True])
        catalog.refusal = None
        await asyncio.sleep(30)
        assert reports[-1] is True
        task.cancel()

    jumping_time.run(run)


def test_an_agent_that_has_left_registers_nothing() -> None:
    async def run() -> None:
        agent, catalog = agent_of()
        task = asyncio.ensure_future(agent.run())
        await agent.register_service(
            ServiceDefinition(name="web"), "", replace_checks=False
        )
        assert catalog.registered()
        agent.sync.leave()
        before = len(catalog.registered())
        agent.local.add_check(HealthCheck(check_id="c"), 0.0)
        agent.sync.request_full_sync()
        await agent.register_service(
            ServiceDefinition(name="db"), "", replace_checks=False
        )
        for _ in range(20):
            await asyncio.sleep(0)
        assert len(catalog.registered()) == before
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    asyncio.run(run())


def test_what_is_registered_again_comes_back_to_the_catalog() -> None:
    async def run() -> None:
        now = 100.0
        agent, catalog = agent_of(clock=lambda: now)
        task = asyncio.ensure_future(agent.run())

        async def calls_for_web() -> list[str]:
            before = len(catalog.calls)
            web = ServiceDefinition(name="web")
            await agent.register_service(web, "", replace_checks=False)
            for _ in range(20):
                await asyncio.sleep(0)
            return [method for method, _ in catalog.calls[before:]]

        assert "Catalog.Register" in await calls_for_web()
        # This catalog forgets it at once.
        now += 3.0
        assert "Catalog.Register" in await calls_for_web()
        # Who does so all the time causes no comparison each time.
        assert await calls_for_web() == []
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    asyncio.run(run())


EVENT = UserEvent(id="a", name="deploy")


@pytest.mark.parametrize(
    ("event", "matches"),
    [
        (EVENT, True),
        (replace(EVENT, node_filter="^n"), True),
        (replace(EVENT, node_filter="^x"), False),
        (replace(EVENT, service_filter="web"), True),
        (replace(EVENT, service_filter="web", tag_filter="v1"), True),
        (replace(EVENT, service_filter="web", tag_filter="v2"), False),
        (replace(EVENT, service_filter="db"), False),
    ],
)
def test_events_reach_those_their_filters_name(event: UserEvent, matches: bool) -> None:
    services = [NodeService(id="web-1", service="web", tags=["v1"])]
    assert matches_filters(event, "n1", services) is matches


@pytest.mark.parametrize(
    ("event", "text"),
    [
        (replace(EVENT, tag_filter="a"), "Cannot provide tag filter without service"),
        (replace(EVENT, node_filter="["), "Invalid node filter: error parsing regexp"),
    ],
)
def test_refused_events(event: UserEvent, text: str) -> None:
    with pytest.raises(ConsulError, match=text):
        validate_event(event)


def test_the_ring_keeps_the_last_events_and_wakes_waiters() -> None:
    events = EventLog()
    woken: list[int] = []
    events.on_change.append(lambda: woken.append(1))
    for number in range(300):
        events.add(replace(EVENT, name=f"e{number}", l_time=number + 1))
    listed = events.list_events()
    assert len(listed) == 256
    assert listed[-1].name == "e299"
    assert listed[-1].l_time == 300
    assert events.list_events("e299") == [listed[-1]]
    assert len(woken) == 300


def test_a_reload_keeps_the_overridden_tags_of_a_service_that_lost_its_check() -> None:
    check = CheckDefinition(id="c", ttl=10**12)
    services = [
        ServiceDefinition(name=name, check=check, tags=["a"], enable_tag_override=True)
        for name in "ab"
    ]

    async def main():
        agent, _ = agent_of()
        agent.load(config := with_changes(CONFIG, services=tuple(services)))
        overridden = msgspec.structs.replace(agent.local.service("a"), tags=["other"])
        agent.local.add_service(overridden, "")
        agent.reconfigure(config)
        assert agent.local.service("a").tags == ["other"]
        agent.stop_checks()

    asyncio.run(main())


def test_a_reload_repairs_a_shared_check_id() -> None:
    def config(**check_ids):
        services = (
            ServiceDefinition(name=name, check=CheckDefinition(id=key, ttl=10**12))
            for name, key in check_ids.items()
        )
        return with_changes(CONFIG, services=tuple(services))

    async def main():
        agent, _ = agent_of()
        agent.load(config(a="c", b="c"))
        for key, owners in (("c", {"c": "b"}), ("d", {"c": "a", "d": "b"})):
            agent.reconfigure(config(a="c", b=key))
            assert {k: c.service_id for k, c in agent.checks().items()} == owners
        agent.stop_checks()

    asyncio.run(main())
