"""``server_rejoin_age_max`` and ``telemetry.enable_host_metrics``."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import polling
import psutil
import pytest
from system_features import needs_proc

from pyconsul.agent.cluster.rejoin_age import FILE, RejoinAge
from pyconsul.agent.metrics.host_gauges import HostGauges
from pyconsul.agent.metrics.registry import Metrics
from pyconsul.agent.metrics.settings import telemetry_settings
from pyconsul.config.model import AgentConfig
from pyconsul.types.durations import HOUR
from pyconsul.types.errors import StartError


def server(folder: Path) -> AgentConfig:
    return AgentConfig(
        node_name="n", server=True, data_dir=str(folder), server_rejoin_age_max=6 * HOUR
    )


def test_a_server_away_for_too_long_does_not_start(tmp_path: Path) -> None:
    now = [1_000_000.0]
    age = RejoinAge(server(tmp_path), lambda: now[0])
    age.check()  # never here before
    age.write()
    assert json.loads((tmp_path / FILE).read_bytes()) == {"last_seen_unix": 1_000_000}
    now[0] += 6 * 3600
    age.check()
    now[0] += 1
    with pytest.raises(StartError, match=r"server_rejoin_age_max \(6h0m0s\)"):
        age.check()


def test_the_file_is_written_while_the_server_runs(tmp_path: Path) -> None:
    async def run() -> None:
        age = RejoinAge(server(tmp_path), lambda: 7.0)
        task = asyncio.create_task(age.run())
        await polling.until_async(lambda: (tmp_path / FILE).exists(), 30, pause=0.01)
        task.cancel()

    asyncio.run(run())


def test_clients_and_unreadable_files_do_not_matter(tmp_path: Path) -> None:
    (tmp_path / FILE).write_text("not json")
    RejoinAge(server(tmp_path), lambda: 1e12).check()
    (tmp_path / FILE).write_text('{"last_seen_unix": 1}')
    client = AgentConfig(node_name="n", data_dir=str(tmp_path))
    RejoinAge(client, lambda: 1e12).check()


@needs_proc
def test_the_machine_has_gauges_on_request(tmp_path: Path, monkeypatch) -> None:
    assert telemetry_settings(
        {"telemetry": {"enable_host_metrics": True}}, 0
    ).host_metrics
    assert not telemetry_settings({}, 0).host_metrics
    monkeypatch.setattr(psutil, "PROCFS_PATH", str(tmp_path))
    stat = "cpu  9 9 9 9 9 9 9 9 9 9\ncpu0 {} 0 0 0 4 0\nbtime 1000\n"
    (tmp_path / "stat").write_text(stat.format("100 0 100 700 100"))
    (tmp_path / "meminfo").write_text(
        "MemTotal: 1000 kB\nMemAvailable: 250 kB\nMemFree: 100 kB\nBuffers: 0 kB\n"
        "Cached: 0 kB\nShmem: 0 kB\nActive: 0 kB\nInactive: 0 kB\n"
    )
    gauges = HostGauges(str(tmp_path))
    metrics = Metrics("consul")
    gauges(metrics)
    (tmp_path / "stat").write_text(stat.format("400 0 100 1200 300"))
    gauges(metrics)
    found = {
        (name, labels): value for (name, labels), value in metrics.snapshot(1).gauges
    }
    assert found["consul.host.memory.used", ()] == 750 * 1024
    assert found["consul.host.memory.used_percent", ()] == 75.0
    cpu = (("cpu", "cpu0"),)
    assert found["consul.host.cpu.user", cpu] == 30.0
    assert found["consul.host.cpu.idle", cpu] == 50.0
    assert found["consul.host.cpu.total", cpu] == 50.0
    disk = (("path", str(tmp_path)),)
    assert (
        0 < found["consul.host.disk.used", disk] < found["consul.host.disk.size", disk]
    )
    assert found["consul.host.uptime", ()] > 0
