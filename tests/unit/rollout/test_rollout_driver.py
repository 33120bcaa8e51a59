"""The rollout driver's timers, on a clock that runs fast."""

import asyncio
import itertools
from random import Random
from types import SimpleNamespace

from pyconsul.testing import run_agent
from pyconsul_client.options import resolve
from pyconsul_support.runtime.daemon import background
from pyconsul_toolkit.agent_link import AgentLink
from pyconsul_toolkit.rollout.core import Host
from pyconsul_toolkit.rollout.driver import Rollout, make_rules
from pyconsul_toolkit.rollout.messages import Apply
from pyconsul_toolkit.rollout.shared.stamps import Candidate, Input, Mark, Memory
from pyconsul_toolkit.workload_settings import RolloutBlock


def test_a_timer_that_expires_during_a_step_is_not_lost():
    async def roll_out(url):
        block, accepted = RolloutBlock({"lock": "r"}), asyncio.Event()
        link = AgentLink(resolve({}, address=url), lambda *_: None)
        old, new = (
            Candidate(text, {"templates": Input(Mark(text), text)})
            for text in ("old", "new")
        )
        held = SimpleNamespace(memory=Memory(), with_secrets=None)
        tool = SimpleNamespace(held=held, problem_of=None)
        host = Host("a", make_rules(block, 0), old, tool, Random())
        host.adopt(old)

        def perform(action):
            if isinstance(action, Apply):
                host.applied(changed=False)
            else:
                accepted.set()

        callbacks = perform, None, lambda *_: None
        rollout = Rollout(block, host, tool, link, None, Random(), *callbacks)
        # Each reading is later than the random delay before a claim.
        rollout._now = itertools.count(0, 0.02).__next__
        # A session's requests would wake the driver, and hide a lost timer.
        rollout._keep_session, host.session = asyncio.Event().wait, "session"
        async with link.client, background(rollout.run()), asyncio.timeout(60):
            host.propose(new)
            await accepted.wait()
        return host.accepted.data

    with run_agent() as agent:
        assert asyncio.run(roll_out(agent.url)) == "new"
