"""Print a digest of all that simulated hosts do, to compare two commits.

    PYTHONHASHSEED=0 PYTHONPATH=tests/support python -m rollouts.traces 0 500 [DIR]

A trace has each request, action and log line of each host, with its virtual time. A
refactoring must not change any digest. ``DIR`` gets the traces themselves.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import sys
from pathlib import Path
from random import Random
from unittest.mock import patch

from pyconsul_toolkit.rollout.adapter import Adapter
from pyconsul_toolkit.rollout.shared import control
from rollouts import fleet, operator, pairs, store, tools

COMMANDS = "release", "revert", "pause", "resume", "abort"
DISTURBANCES = *COMMANDS, "drain", "refresh", "cut_off", "hang_up"


class World(pairs.World):
    """Adds operators, drains and refreshes to the events of the paired test."""

    def release(self):
        operator.release(self.fleet)

    def revert(self):
        with contextlib.suppress(control.ClientError):
            operator.revert(self.fleet, previous=self.random.random() < 0.5)

    def pause(self):
        self.fleet.operate("paused")

    def resume(self):
        self.fleet.operate("resumed")

    def abort(self):
        self.fleet.operate("aborted")

    def drain(self):
        self.random.choice(self.live).is_drained ^= True

    def refresh(self):
        self.fleet.set_backends(self._new("db"))

    def cut_off(self):
        self.random.choice(self.live).cut_off(self.random.uniform(1, 60))

    def hang_up(self):
        self.random.choice(self.live).reload()


def play(seed):
    random, events = Random(f"trace {seed}"), []
    names = [each for each in pairs.random_events(seed) if isinstance(each, str)]
    for name in names[:4]:
        events += name, random.choice([1, 4, 8, 25])
        for more in random.choices(DISTURBANCES, k=random.choice([0, 0, 1, 2])):
            events += more, random.choice([1, 4, 12])
    world = World(
        seed,
        has_rollout=True,
        size=random.choice([1, 2, 3, 3, 4]),
        timeout_s=10,
        bake_s=random.choice([5, 15, 3600]),
        starts_early=random.random() < 0.8,
        registers=random.random() < 0.3,
        backends=("db",),
    )
    with contextlib.suppress(pairs.AdoptionError):  # An operator can cause that.
        world.play([*events, 30])


@contextlib.contextmanager
def recorded():
    """Yield a list that gets one line for each request, action and log message."""
    lines, counter = [], itertools.count()

    def spy(owner, name, describe):
        original = getattr(owner, name)

        def wrapper(self, *arguments):
            lines.append(repr(describe(self, *arguments)))
            return original(self, *arguments)

        return patch.object(owner, name, wrapper)

    def request(api, host, *rest):
        return api.fleet.now, host and host.name, *rest

    def action(adapter, each):
        fields = {name: getattr(each, name) for name in each.__struct_fields__}
        shown = [getattr(value, "marks", value) for value in fields.values()]
        process = adapter._process
        return process.fleet.now, process.host.name, type(each).__name__, shown

    def close(original=fleet._close_processes):
        count = len(lines)  # The tasks of a finished fleet end in any order.
        original()
        del lines[count:]

    def undated(by, command, version):
        return control.replace(by, command=command, version=version)

    with (
        spy(store.Api, "serve", request),
        spy(Adapter, "_perform", action),
        spy(tools.Process, "log", lambda p, *text: (p.fleet.now, p.host.name, text)),
        patch("os.urandom", lambda size: Random(next(counter)).randbytes(size)),
        patch.object(control, "_dated", undated),
        patch.object(fleet, "_close_processes", close),
    ):
        yield lines


def main(first, end, directory=None):
    for seed in range(int(first), int(end)):
        with recorded() as lines:
            play(seed)
        text = "\n".join(lines)
        print(seed, len(lines), hashlib.sha256(text.encode()).hexdigest(), flush=True)
        if directory:
            (Path(directory) / str(seed)).write_text(text)


if __name__ == "__main__":
    main(*sys.argv[1:])
