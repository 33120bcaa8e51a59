"""The agent's watch of its node's drains, in virtual time."""

import asyncio

from jumping_time import run

from pyconsul.agent.api.drains import FIRST_WAIT_S, IDLE_S, PAUSE_S, DrainWatch
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Reply
from pyconsul.types.records import HealthCheck
from pyconsul_client.override_names import drain_output

OWN = HealthCheck(check_id="_service_maintenance:db", service_id="db")
DRAIN = HealthCheck(
    check_id="_service_maintenance:Web", service_id="Web", output=drain_output(["r"])
)


class Server:
    """Its index changes constantly, as in a cluster with flapping checks."""

    def __init__(self, delay_s=0.01):
        self.delay_s, self.checks, self.calls = delay_s, [OWN, DRAIN], 0

    def call(self, method, args):
        self.calls += 1
        return asyncio.ensure_future(self.reply())

    async def reply(self):
        await asyncio.sleep(self.delay_s)
        if self.checks is None:
            raise ConsulError("No known Consul servers")
        return Reply(self.checks, index=self.calls)


def test_the_watch_runs_only_while_it_is_probed_and_outlasts_an_outage():
    async def main():
        server = Server()
        watch = DrainWatch("n1", server, str)
        await asyncio.sleep(60)
        assert server.calls == 0
        first, second = watch.current(), watch.current()
        first.cancel()  # This probe's client has disconnected.
        assert await second == {"web": DRAIN}
        await asyncio.sleep(10 * PAUSE_S)
        assert server.calls <= 11
        server.checks = None
        await asyncio.sleep(30)
        assert watch.current() == {"web": DRAIN}
        server.checks = []
        await asyncio.sleep(IDLE_S + 2 * PAUSE_S)
        calls, server.checks = server.calls, [DRAIN]
        await asyncio.sleep(IDLE_S)
        assert server.calls == calls
        assert await watch.current() == {"web": DRAIN}
        watch.stop()

    run(main)


def test_only_the_first_probes_wait_for_a_slow_server():
    async def main():
        watch = DrainWatch("n1", Server(delay_s=5), str)
        async with asyncio.timeout(FIRST_WAIT_S + 0.01):
            assert await watch.current() == {}
        assert watch.current() == {}
        await asyncio.sleep(5)
        assert watch.current() == {"web": DRAIN}
        watch.stop()

    run(main)
