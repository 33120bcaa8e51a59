"""The real ``release`` and ``revert`` commands, on a simulated fleet."""

from types import SimpleNamespace
from unittest.mock import patch

from pyconsul_toolkit.rollout.shared import control
from pyconsul_toolkit.rollout.shared.keys import ClientBackend
from pyconsul_toolkit.rollout.shared.releases import Release
from pyconsul_toolkit.rollout.shared.revert import plan_revert

OPERATOR = Release(user="operator")


def _run(fleet, command):
    async def sleep(seconds):
        fleet.run(seconds)

    def call(client):
        backend = ClientBackend(client)
        return command(control.Control(backend, fleet.overview), backend)

    clock = SimpleNamespace(sleep=sleep, current_time=lambda: fleet.now)
    with patch.object(control, "anyio", clock):
        return fleet.ask(call)


def release(fleet):
    async def command(rollout, _):
        fleet.judge.released()
        if not (plan := await rollout.plan_release()).is_done:
            await rollout.release(plan, OPERATOR)

    _run(fleet, command)


def plan_release(fleet):
    return _run(fleet, lambda rollout, _: rollout.plan_release())


def revert(fleet, **target):
    async def command(rollout, backend):
        plan = await plan_revert(backend, fleet.overview, **target)

        async def write():
            for each in plan.restores:
                fleet.put(each.released and each.released.text, each.key)

        await rollout.revert(plan, OPERATOR, write, lambda _: False)

    _run(fleet, command)
