"""A stopping server finishes its writes, and callers move on without a failure."""

import asyncio

import idle_time
import pytest
from jumping_time import now
from net_rpc_fakes import loopback

from pyconsul.net.rpc.errors import STOPPING, RpcConnectionError, error_from_text
from pyconsul.types.errors import NoLeaderError
from pyconsul.types.messages import Reply

RELAYED = "rpc error making call: "


def test_accepted_writes_finish_and_new_calls_are_not_executed():
    async def main():
        async with loopback() as rpc:
            write = rpc.call("Test.Wait")
            await rpc.caller.wait_for(1)
            draining = asyncio.ensure_future(rpc.server.drain(60))
            await asyncio.sleep(1)
            for method in ("KVS.Get", "KVS.Apply"):
                with pytest.raises(RpcConnectionError, match="stopping") as caught:
                    await rpc.call(method)
                assert not caught.value.sent
            assert (len(rpc.caller.calls), draining.done()) == (1, False)
            rpc.caller.waiting[0].set_result(Reply(True))
            await asyncio.wait_for(draining, 1)
            assert (await write).value is True

    idle_time.run(main())


@pytest.mark.parametrize("wakes", [True, False])
def test_the_connection_stays_open_for_a_write_in_transit(wakes):
    async def main():
        async with loopback() as rpc:
            await rpc.call("KVS.Get")
            [link] = rpc.pool._links
            link.transport.pause_reading()  # The agent is busy, and misses the GoAway.
            began = now()
            await rpc.server.drain(0.9)
            stopping = asyncio.ensure_future(rpc.server.stop())
            await asyncio.sleep(0.3)
            if wakes:
                write = rpc.call("KVS.Apply")
                link.transport.resume_reading()
                with pytest.raises(RpcConnectionError) as caught:
                    await write
                assert not caught.value.sent
            await stopping
            assert now() - began < (0.7 if wakes else 1)

    idle_time.run(main())


def test_only_the_stopping_server_itself_counts_as_unreachable():
    assert str(NoLeaderError()) in STOPPING  # Other clients retry this text.
    assert type(error_from_text(RELAYED + STOPPING)) is NoLeaderError
