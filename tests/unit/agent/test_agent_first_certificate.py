"""When a starting agent gets its first certificate, in virtual time."""

import asyncio
import logging
from collections import Counter
from random import Random

import pytest
from endpoints_fakes import run

from pyconsul.agent.cluster.first_certificate import FirstCertificate, Steps
from pyconsul.endpoints.connect.ca_signer import WAITING_MAX
from pyconsul.net.rpc.errors import error_from_text
from pyconsul.net.rpc.insecure_client import TIMEOUT_S
from pyconsul.types.errors import ConsulError

HOLD_S, SIGNED_PER_S = 7.0, 50


def now():
    return asyncio.get_running_loop().time()


def refusal(text):
    return error_from_text(f"rpcinsecure error making call: {text}")


class Site:
    """Three servers, of which the first stays off and drops all packets."""

    def __init__(self, boot_s=0.0, election_s=0.0, dial_s=0.001):
        self.boots_at, self.elects_at = now() + boot_s, now() + election_s
        self.dial_s = dial_s
        self.addresses = ["off", "a", "b"]
        self.counts = Counter()
        self.error = ""
        self.frozen_until = 0.0
        self._free_at = 0.0

    async def discover(self):
        self.counts["discover"] += 1
        return self.addresses

    async def probe(self, address):
        self.counts["probe"] += 1
        await asyncio.sleep(TIMEOUT_S if address == "off" else self.dial_s)
        if address not in ("a", "b") or now() < self.boots_at:
            raise ConsulError("cannot connect")

    async def request(self, address, timeout_s):
        self.counts["request"] += 1
        if now() < self.frozen_until:
            await asyncio.sleep(timeout_s)
            raise ConsulError("rpcinsecure error making call: i/o timeout")
        await asyncio.sleep(min(HOLD_S, max(self.elects_at - now(), 0.001)))
        if now() < self.elects_at:
            raise refusal("No cluster leader")
        if self.error:
            raise refusal(self.error)
        wait_s = max(self._free_at - now(), 0)
        if wait_s * SIGNED_PER_S >= WAITING_MAX:
            raise refusal("CSR rate limit exceeded, try again later")
        self._free_at = now() + wait_s + 1 / SIGNED_PER_S
        await asyncio.sleep(min(wait_s, timeout_s))
        if wait_s > timeout_s:  # The CA has still used the request's turn.
            raise ConsulError("rpcinsecure error making call: i/o timeout")
        self.counts["issued"] += 1

    async def reload_token(self):
        self.counts["reload"] += 1

    async def start_agent(self, seed=0, backoff_max_s=30.0):
        """Return the seconds from the election until the agent has its certificate."""
        steps = Steps(**{name: getattr(self, name) for name in Steps.__struct_fields__})
        await FirstCertificate(steps, backoff_max_s, Random(seed)).fetch()
        return now() - self.elects_at


@pytest.mark.parametrize("leaderless_s", [0, 3, 100])
@pytest.mark.parametrize("boot_s", [0, 35, 600])
def test_the_certificate_follows_the_election(boot_s, leaderless_s):
    async def scene():
        site = Site(boot_s, boot_s + leaderless_s)
        assert await site.start_agent(boot_s) < 2.1
        assert site.counts["issued"] == 1
        assert site.counts["request"] <= 1 + leaderless_s / HOLD_S + 1
        assert site.counts["discover"] <= 6 + (boot_s + leaderless_s) / 30

    run(scene)


@pytest.mark.parametrize(
    ("error", "reloads"),
    [("ACL not found", True), ("CA has not finished initializing", False)],
)
def test_other_failures_keep_the_backoff(error, reloads):
    async def scene():
        site = Site()
        site.error = error
        agent = asyncio.create_task(site.start_agent())
        await asyncio.sleep(600)
        assert site.counts["request"] <= 2 * (6 + 600 / 15)
        assert bool(site.counts["reload"]) == reloads
        site.error = ""
        assert await agent < 600 + 30.1

    run(scene)


def test_a_connection_can_take_longer_than_the_retry_interval():
    async def scene():
        assert await Site(dial_s=5).start_agent(backoff_max_s=1) < 5.1

    run(scene)


def test_a_request_that_was_forwarded_to_a_frozen_leader_costs_ten_seconds():
    async def scene():
        site = Site()
        site.frozen_until = now() + 3
        assert await site.start_agent() < 10.1

    run(scene)


def test_discovery_replaces_the_addresses():
    async def scene():
        site = Site()
        site.addresses = ["gone"]
        agent = asyncio.create_task(site.start_agent())
        await asyncio.sleep(100)
        site.addresses = ["a"]
        assert await agent < 100 + 30.1

    run(scene)


def test_many_addresses_are_probed_less_often():
    async def scene():
        site = Site(300, 300)
        site.addresses = [*map(str, range(200)), "a"]
        assert await site.start_agent() < 30.1
        assert site.counts["probe"] < 200 * 300 / 15

    run(scene)


def test_a_fleet_starts_at_the_rate_of_the_ca(caplog):
    caplog.set_level(logging.CRITICAL)

    async def scene():
        site = Site(2, 5)
        site.addresses = ["a"]
        delays = await asyncio.gather(*map(site.start_agent, range(2000)))
        assert max(delays) < 2000 / SIGNED_PER_S + 15
        assert site.counts["request"] < 2000 * 6

    run(scene)
