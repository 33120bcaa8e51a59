"""The disturbances that a scenario can name after ``at``.

``pyconsul.testing`` has methods of the same names for real agents.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from cluster_sim import MANAGEMENT, Period, SimServer
from raft_membership import demote, remove_server
from sim_clients import MISSING, NARROW_ACCESSOR, Asking, Outcome

from pyconsul.types.acl import ACLTokenDeleteRequest
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Reply

if TYPE_CHECKING:
    from scenario import Run


def _isolate(run: Run, names: list[str]) -> None:
    lonely = run.one(names[0])
    for other in run.cluster.servers:
        if other is not lonely:
            run.cluster.network.cut(lonely.place, other.place)


def _partition(run: Run, names: list[str]) -> None:
    """Without ``|``, the other side is all other servers."""
    at = names.index("|") if "|" in names else len(names)
    left = {run.one(name).place for name in names[:at]}
    right = {run.one(name).place for name in names[at + 1 :]}
    everyone = {server.place for server in run.cluster.servers}
    run.cluster.network.split(left, right or everyone - left)


def _cut(run: Run, names: list[str]) -> None:
    run.cluster.network.cut(run.one(names[0]).place, run.one(names[1]).place)


def _one_way(run: Run, names: list[str]) -> None:
    source, target = run.one(names[0]).place, run.one(names[1]).place
    run.cluster.network.cut(source, target, both=False)


def _flap(run: Run, words: list[str]) -> None:
    """A link that comes and goes, several times a second."""
    one, other = run.one(words[0]).place, run.one(words[1]).place
    cluster, ends = run.cluster, run.cluster.clock.now + float(words[2])

    def flip(down: bool) -> None:
        if not cluster.faulty:
            return
        down = down and cluster.clock.now < ends
        for pair in ((one, other), (other, one)):
            if down:
                cluster.network._cut.add(pair)
            else:
                cluster.network._cut.discard(pair)
        if cluster.clock.now < ends:
            wait = run.rng.uniform(0.02, 0.4)
            cluster.clock.at(cluster.clock.now + wait, lambda: flip(not down))

    flip(True)


def _heal(run: Run, words: list[str]) -> None:
    run.cluster.network.heal()


def _kill(run: Run, names: list[str]) -> None:
    run.one(names[0]).kill()


def _start(run: Run, names: list[str]) -> None:
    if names[0] == "all":
        for server in run.cluster.servers:
            server.start()
    else:
        run.one(names[0]).start()


def _restart(run: Run, words: list[str]) -> None:
    """Kill and start a server, optionally as release ``older`` or ``current``."""
    server = run.one(words[0])
    server.kill()
    if words[1:]:
        server.older = {"older": True, "current": False}[words[1]]
    server.start()


def _step_clock(run: Run, words: list[str]) -> None:
    run.one(words[0]).step_clock(float(words[1]))


def _power_cut(run: Run, words: list[str]) -> None:
    for server in run.cluster.servers:
        server.kill()


def _pause(run: Run, words: list[str]) -> None:
    machine = run.one(words[0]).machine
    machine.pause()
    clock = run.cluster.clock
    clock.at(clock.now + float(words[1]), machine.resume)


def _slow(run: Run, words: list[str]) -> None:
    """A busy machine: it stands still for moments."""
    machine = run.one(words[0]).machine
    cluster, ends = run.cluster, run.cluster.clock.now + float(words[1])

    def stall() -> None:
        if cluster.faulty and cluster.clock.now < ends:
            machine.pause()
            wait = run.rng.uniform(0.01, 0.3)
            cluster.clock.at(cluster.clock.now + wait, go_on)

    def go_on() -> None:
        machine.resume()
        cluster.clock.at(cluster.clock.now + run.rng.uniform(0.01, 0.2), stall)

    stall()


def _disk_fails(run: Run, names: list[str]) -> None:
    """Every write fails from now on: the server stops, until it is restarted."""
    server = run.one(names[0])
    server.disk.failing = server.machine.up


def _disk_full(run: Run, words: list[str]) -> None:
    """No snapshot can be stored for a while."""
    disk = run.one(words[0]).disk
    disk.full = True
    clock = run.cluster.clock
    clock.at(clock.now + float(words[1]), lambda: setattr(disk, "full", False))


def _wipe(run: Run, names: list[str]) -> None:
    server = run.one(names[0])
    server.wipe(run.cluster.new_id())
    server.start()


def _on_leader(run: Run, act: Callable[[SimServer], None]) -> None:
    leader = run.cluster.leader()
    if leader is None:
        return

    def safely() -> None:
        try:
            act(leader)
        except ConsulError:
            pass

    leader.machine.run(safely)


def _remove(run: Run, names: list[str]) -> None:
    server_id = run.one(names[0]).id

    def act(leader: SimServer) -> None:
        assert leader.driver is not None
        remove_server(leader.driver, server_id).add_done_callback(_taken)

    _on_leader(run, act)


def _demote(run: Run, names: list[str]) -> None:
    server_id = run.one(names[0]).id

    def act(leader: SimServer) -> None:
        assert leader.driver is not None
        demote(leader.driver, server_id).add_done_callback(_taken)

    _on_leader(run, act)


def _taken(done: object) -> None:
    done.cancelled() or done.exception()  # type: ignore[attr-defined]


def _transfer(run: Run, names: list[str]) -> None:
    target = run.one(names[0]).id if names else ""

    def act(leader: SimServer) -> None:
        assert leader.driver is not None
        leader.driver.transfer_leadership(target)

    _on_leader(run, act)


def _snapshot(run: Run, names: list[str]) -> None:
    server = run.one(names[0])

    def act() -> None:
        assert server.driver is not None
        assert server.machine.loop is not None
        if server.driver.core is not None:
            server.machine.loop.create_task(server.driver.snapshot())

    server.machine.run(act)


def _save_snapshot(run: Run, words: list[str]) -> None:
    def act(leader: SimServer) -> None:
        assert leader.driver is not None
        assert leader.state is not None
        meta, view = leader.driver.applied_state()
        run.saved = meta.index, list(view.chunks())
        # Each server that loads the snapshot is compared with this state.
        run.cluster.checks.on_state(leader, leader.driver.fsm.index, leader.state)

    _on_leader(run, act)


def _restore_snapshot(run: Run, words: list[str]) -> None:
    cluster = run.cluster

    async def restore(leader: SimServer, index: int, chunks: list[bytes]) -> None:
        assert leader.driver is not None
        assert leader.server is not None
        cluster.restores.append(period := Period(cluster.clock.now))
        async with leader.server.restoring():
            await leader.driver.user_restore(chunks, index)
        period.end = cluster.clock.now

    def act(leader: SimServer) -> None:
        assert leader.machine.loop is not None
        if run.saved is not None:
            task = leader.machine.loop.create_task(restore(leader, *run.saved))
            task.add_done_callback(_taken)

    _on_leader(run, act)


def _delete_token(run: Run, words: list[str]) -> None:
    """Delete the token of ``load narrow``, and retry until that succeeds."""
    cluster, deletion = run.cluster, run.cluster.token_deletion
    deletion.begin = min(deletion.begin, cluster.clock.now)

    def then(outcome: Outcome) -> None:
        # An earlier attempt can have succeeded without a reply.
        if isinstance(outcome, Reply) or outcome is MISSING:
            deletion.end = cluster.clock.now
        else:
            cluster.clock.at(cluster.clock.now + 0.1, lambda: _delete_token(run, words))

    args = ACLTokenDeleteRequest(token_id=NARROW_ACCESSOR, token=MANAGEMENT)
    Asking(cluster, run.rng.choice(cluster.servers), "ACL.TokenDelete", args, then)


ACTIONS: dict[str, Callable[[Run, list[str]], None]] = {
    "cut": _cut,
    "delete-token": _delete_token,
    "demote": _demote,
    "disk-fails": _disk_fails,
    "disk-full": _disk_full,
    "flap": _flap,
    "heal": _heal,
    "isolate": _isolate,
    "kill": _kill,
    "one-way": _one_way,
    "partition": _partition,
    "pause": _pause,
    "power-cut": _power_cut,
    "remove": _remove,
    "restart": _restart,
    "restore-snapshot": _restore_snapshot,
    "save-snapshot": _save_snapshot,
    "slow": _slow,
    "snapshot": _snapshot,
    "start": _start,
    "step-clock": _step_clock,
    "transfer-leadership": _transfer,
    "wipe": _wipe,
}
