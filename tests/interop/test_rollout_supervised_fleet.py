"""Real hosts under a supervisor, with traffic, on pyconsul and on Consul."""

from contextlib import ExitStack

import pytest
from real_consul import NewConsul, RealConsul, needs_consul, needs_new_consul
from rollouts.commands import run_pyconsul
from rollouts.hosts import PREFIX, needs_haproxy
from rollouts.supervisor import FIRST_STEP, HOSTS, SupervisedFleet
from running_agent import RunningAgent
from scale import soak_only
from template_process import until

pytestmark = [pytest.mark.interop, needs_haproxy]


@pytest.mark.parametrize(
    "kind",
    [
        RunningAgent,
        pytest.param(RealConsul, marks=[needs_consul, soak_only()]),
        pytest.param(NewConsul, marks=needs_new_consul),
    ],
)
def test_a_good_change_arrives_and_a_bad_one_stops_at_the_first_step(tmp_path, kind):
    (tmp_path / "config" / "web").mkdir(parents=True)

    def pyconsul(*words):
        return run_pyconsul(agent, tmp_path, *words)

    def sync(mode, *flags):
        (tmp_path / "config" / "web" / "MODE").write_text(mode)
        return pyconsul("kv", "sync", *flags, "config", "config")

    with ExitStack() as stack:
        # All hosts share one address.
        agent = kind(
            tmp_path, "-dev", "-hcl=limits { http_max_conns_per_client = 999 }"
        )
        stack.callback(agent.stop)
        assert sync("one").returncode == 0
        fleet = SupervisedFleet(tmp_path, agent, stack)
        wait = f"-wait-rollout={PREFIX}", "-wait-timeout=4m"

        good = sync("two", *wait)
        assert good.returncode == 0, good
        assert fleet.running() == {"two": HOSTS}
        assert f"{HOSTS} of {HOSTS} hosts run the change" in good.stdout
        fleet.until_served("two")
        assert not any(host.restarts for host in fleet.hosts)

        bad = sync("bad", *wait)
        assert bad.returncode == 2, bad
        assert "repeatedly stopped during its trial" in bad.stderr

        reverted = pyconsul("rollout", "revert", PREFIX)
        assert reverted.returncode == 0, reverted
        recovered = pyconsul("rollout", "wait", "-timeout=4m", PREFIX)
        assert recovered.returncode == 0, recovered
        # The supervisor can still be starting a host, which is then not live.
        until("all hosts", lambda: fleet.running() == {"two": HOSTS})
        assert sum(host.restarts for host in fleet.hosts) >= 2
        assert 1 <= sum("bad" in host.modes() for host in fleet.hosts) <= FIRST_STEP
        untouched = [host for host in fleet.hosts if "bad" not in host.modes()]
        assert all(host.modes() == ["one", "two"] for host in untouched)
        assert (fleet.failures, set(fleet.responses)) == ([], {"one", "two"})
