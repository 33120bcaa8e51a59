"""A server follows the majority of the clocks, and deletes only if they agree."""

import pytest

from pyconsul.lib.cluster_clock import SETTLE_TIME, ClusterClock
from pyconsul.lib.system_clock import SystemClock
from pyconsul.types.durations import HOUR, MINUTE, SECOND

EPOCH = 1_800_000_000 * SECOND


class Machine(SystemClock):
    def __init__(self, error=0):
        self.elapsed, self.offset_ns, self.jumps = 0, error, []
        self.clock = ClusterClock(self)
        self.clock.on_jump.append(self.jumps.append)

    def monotonic_ns(self):
        return self.elapsed

    def wall_ns(self):
        return EPOCH + self.elapsed + self.offset_ns

    def hear(self, *errors, steady=HOUR, delay=0):
        for number, error in enumerate(errors):
            wall = EPOCH + self.elapsed + error
            self.clock.add_sample(str(number), wall, steady, self.elapsed - delay)

    def error(self, after=SECOND):
        self.elapsed += after
        return self.clock.now_ns() - EPOCH - self.elapsed


@pytest.mark.parametrize("step", [-HOUR, HOUR])
def test_a_single_server_follows_and_logs_a_step(step, caplog):
    machine = Machine()
    machine.offset_ns = 2 * SECOND
    assert (machine.error(), machine.clock.last_jump) == (2 * SECOND, None)
    machine.offset_ns += step
    assert machine.error(after=0) == step + 2 * SECOND
    assert machine.jumps == [step] == [machine.clock.shift]
    assert caplog.messages == [f"the system clock jumped: by={'-' * (step < 0)}1h0m0s"]


@pytest.mark.parametrize("peers", [(0,), (0, 0), (0, 0, 0, HOUR)])
@pytest.mark.parametrize("step", [-HOUR, HOUR])
def test_the_other_servers_outvote_a_step(peers, step, caplog):
    machine = Machine()
    machine.hear(*peers)
    machine.offset_ns = step
    for _ in range(30):
        assert machine.error(after=5 * SECOND) == 0
        machine.hear(*peers)
    assert (machine.jumps, machine.clock.last_jump.size) == ([], step)
    assert sum("using their time" in text for text in caplog.messages) == 1


def test_an_outdated_sample_does_not_confirm_a_step():
    machine = Machine()
    machine.hear(0, HOUR)
    machine.offset_ns = HOUR
    assert machine.error() == 0


def test_a_step_of_most_clocks_is_followed_but_deletes_nothing():
    machine = Machine()
    machine.hear(0, 0)
    machine.offset_ns = HOUR
    assert machine.error() == 0
    machine.hear(HOUR, HOUR)
    assert (machine.error(), machine.jumps) == (HOUR, [HOUR])
    assert not machine.clock.has_passed(EPOCH + MINUTE, 2 * MINUTE)
    machine.error(after=MINUTE - 2 * SECOND)
    assert machine.clock.has_passed(EPOCH + MINUTE, 2 * MINUTE)


@pytest.mark.parametrize("error", [-HOUR, HOUR])
def test_a_server_that_boots_with_a_wrong_clock_takes_the_others_time(error):
    machine = Machine(error)
    machine.hear(0)
    assert (machine.error(), machine.clock.is_settled) == (0, False)
    machine.hear(0, 0)
    assert machine.clock.has_passed(EPOCH, HOUR)
    assert not machine.clock.has_passed(EPOCH + MINUTE, HOUR)


def test_a_confirmed_time_wins_a_tie_against_a_steadier_clock():
    machine = Machine()
    machine.hear(0, HOUR)
    machine.clock.keep_samples({"1"})
    assert machine.error(after=10 * SECOND) == 0


def test_slow_and_old_samples_do_not_count():
    machine = Machine()
    machine.hear(HOUR, HOUR, delay=3 * SECOND)
    assert machine.error() == 0
    machine.hear(HOUR, HOUR)
    assert (machine.error(), machine.error(after=MINUTE)) == (HOUR, 0)


def test_an_unconfirmed_clock_settles_unless_a_server_contradicts_it():
    machine = Machine()
    machine.error(after=SETTLE_TIME - 1)
    assert not machine.clock.has_passed(EPOCH, HOUR)
    machine.error()
    assert machine.clock.has_passed(EPOCH, HOUR)
    machine.hear(-HOUR, steady=0)
    assert not machine.clock.has_passed(EPOCH, HOUR)
    assert machine.clock.has_passed(EPOCH, SETTLE_TIME)


def test_the_settled_time_follows_a_jump_forward_only_after_a_while():
    machine = Machine()
    machine.offset_ns = HOUR
    assert machine.clock.settled_s() == EPOCH / SECOND
    machine.error(after=SETTLE_TIME)
    assert machine.clock.settled_s() == (EPOCH + HOUR + SETTLE_TIME) / SECOND
