"""A rollout's fleet-wide probe with a real Prometheus."""

import subprocess

import pytest
from fleet_probes import outcome
from foreign import needs
from running_agent import free_port
from template_process import until

pytestmark = [pytest.mark.interop, needs("prometheus")]


def test_a_real_prometheus(tmp_path):
    address = f"127.0.0.1:{free_port()}"

    def ask(query):
        return outcome(prometheus=f"http://{address}", query=query, max=0.5)

    assert ask("1").startswith("holds: cannot query Prometheus: ")
    (tmp_path / "prometheus.yml").write_text("{}")
    argv = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data"]
    argv.append(f"--web.listen-address={address}")
    with subprocess.Popen(argv, cwd=tmp_path, stderr=subprocess.DEVNULL) as server:
        try:
            until("Prometheus", lambda: ask("vector(0.5)") == "passed", 90)
            assert ask("1") == "the fleet-wide query returned 1, above 0.5"
            assert ask("no_such_metric") == "holds: the query returned no data, or NaN"
            assert ask("vector(0) / 0") == "holds: the query returned no data, or NaN"
            assert ask("sum(") == "holds: Prometheus returned status 400"
        finally:
            server.kill()
