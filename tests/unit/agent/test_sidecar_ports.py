"""The automatic ports of sidecars in starts, reloads and restarts in place."""

import asyncio
from dataclasses import replace

import pytest
from agent_fakes import CONFIG, agent_of

from pyconsul.agent.checks.status import CheckState
from pyconsul.agent.restart.earlier_ports import read_from_checks
from pyconsul.config.definitions import ConnectDefinition, ServiceDefinition

WARNING = "has the port of another service"


def service(name, port=0):
    connect = ConnectDefinition(sidecar_service=ServiceDefinition(port=port))
    return ServiceDefinition(name=name, port=80, connect=connect)


@pytest.fixture
def ports_after(tmp_path):
    def ports_after(files, *, stored=(), reloaded=None, inherited=(), last=21255):
        """Return each sidecar's port, without the first port of the range."""
        ports = replace(CONFIG.ports, sidecar_max_port=last)
        config = replace(CONFIG, data_dir=str(tmp_path), ports=ports)

        async def run():
            agent, _ = agent_of(config)
            for one in stored:
                await agent.register_service(one, "", replace_checks=False)
            agent.stop_checks()
            agent, _ = agent_of(config)
            agent.inherit_ports({f"{n}-sidecar-proxy": port for n, port in inherited})
            agent.load(replace(config, services=files))
            if reloaded is not None:
                agent.reconfigure(replace(config, services=reloaded))
            agent.stop_checks()
            return {key[0]: port - 21000 for key, port in agent.sidecar_ports().items()}

        return asyncio.run(run())

    return ports_after


def test_a_start_assigns_ports_in_the_order_of_the_files(ports_after, caplog):
    stored = [service("c", 21002)]
    assert ports_after([service("b"), service("a")], stored=stored) == {
        "b": 0,
        "a": 1,
        "c": 2,
    }
    assert WARNING not in caplog.text


def test_a_start_avoids_the_port_of_a_stored_service(ports_after):
    assert ports_after([service("a")], stored=[service("b")]) == {"a": 1, "b": 0}


def test_a_stored_service_that_a_file_replaces_reserves_no_port(ports_after):
    assert ports_after([service("a")], stored=[service("a")]) == {"a": 0}


def test_an_explicit_port_wins_in_any_order(ports_after):
    files = [service("a"), service("b", 21000)]
    assert ports_after(files) == {"a": 1, "b": 0}
    assert ports_after([], reloaded=files) == {"a": 1, "b": 0}


def test_a_running_sidecar_keeps_a_shared_port_with_a_warning(ports_after, caplog):
    files = [service("a"), service("b", 21000)]
    assert ports_after(files[:1], reloaded=files) == {"a": 0, "b": 0}
    assert WARNING in caplog.text


def test_a_full_range_does_not_prevent_a_start(ports_after, caplog):
    found = ports_after([service("a")], stored=[service("b")], last=21000)
    assert (found, WARNING in caplog.text) == ({"a": 0, "b": 0}, True)


def test_a_restart_keeps_the_ports_that_are_still_in_the_range(ports_after):
    files = [service("a"), service("b"), service("c"), service("d", 21009)]
    inherited = [("b", 21000), ("c", 22000), ("d", 21003), ("removed", 21001)]
    found = ports_after(files, inherited=inherited)
    assert found == {"a": 2, "b": 0, "c": 4, "d": 9}


def test_the_ports_of_version_0_10_are_in_the_output_of_its_checks():
    outputs = {
        "a": "TCP connect 127.0.0.1:21002: Success",
        "b": "dial tcp [::1]:21001: connect: connection refused",
        "c": "",
    }
    checks = {
        f"service:{name}-sidecar-proxy:1": CheckState(status="", output=output)
        for name, output in outputs.items()
    }
    config = replace(CONFIG, services=[service(name) for name in "abcd"])
    assert read_from_checks(config, checks) == {
        "a-sidecar-proxy": 21002,
        "b-sidecar-proxy": 21001,
    }
