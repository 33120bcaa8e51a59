"""The rollout driver's timers, on a clock that runs fast."""

import asyncio
import itertools

from pyconsul.testing import run_agent
from pyconsul_client.options import resolve
from pyconsul_client.rollout.stamps import Candidate, Input, Mark, Memory
from pyconsul_support.runtime.daemon import background
from pyconsul_toolkit.agent_link import AgentLink
from pyconsul_toolkit.rollout.driver import Rollout, make_host
from pyconsul_toolkit.workload_settings import RolloutBlock


class Target:
    tool = None

    def __init__(self):
        self.accepted = asyncio.Event()

    async def apply(self, data, *, on_trial):
        return False

    def accept(self, data):
        self.accepted.set()


def test_a_timer_that_expires_during_a_step_is_not_lost():
    async def roll_out(url):
        block, target = RolloutBlock({"lock": "r"}), Target()
        link = AgentLink(resolve({}, address=url), lambda *_: None)
        old, new = (
            Candidate(text, {"templates": Input(Mark(text), text)})
            for text in ("old", "new")
        )
        host = make_host(block, None, old, Memory(), splay_s=0, is_brief=False)
        host.adopt(old)
        rollout = Rollout(block, host, target, link, None)
        # Each reading is later than the random delay before a claim.
        rollout._now = itertools.count(0, 0.02).__next__
        # A session's requests would wake the driver, and hide a lost timer.
        rollout._keep_session, host.session = asyncio.Event().wait, "session"
        async with link.client, background(rollout.run()), asyncio.timeout(60):
            rollout.propose(new)
            await target.accepted.wait()
        return host.accepted.data

    with run_agent() as agent:
        assert asyncio.run(roll_out(agent.url)) == "new"
