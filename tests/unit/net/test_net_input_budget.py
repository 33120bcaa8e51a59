"""The input budget, and how the RPC port and gRPC count against it."""

import asyncio
from functools import partial
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from net_rpc_fakes import METHODS, FakeCaller

from pyconsul.lib.grpc import Status, framed
from pyconsul.lib.input_accounts import input_budget
from pyconsul.lib.input_budget import Account, InputBudget, Refusal
from pyconsul.net.rpc.dispatch import RpcDispatcher, Service
from pyconsul.net.rpc.framing import FramingError, encode_pair, msgpack
from pyconsul.net.rpc.request_size import ANONYMOUS_VALUES_MAX
from pyconsul.net.rpc.streaming.grpc_server import GrpcConnection, StatusError
from pyconsul.types.msgpack_size import count_values
from pyconsul_support.http2 import frames, hpack
from pyconsul_support.http2.frames import frame


class Clients:
    def __init__(self):
        self.budget, self.refused = InputBudget(1000, 400), {}

    def hold(self, name, *sizes, is_authenticated=False, is_unfinished=True):
        account = Account(self.budget, partial(self.refused.__setitem__, name))
        if is_authenticated:
            account.authenticate()
        for request, size in enumerate(sizes):
            account.hold(request, size, is_unfinished=is_unfinished)
        return account


def test_the_largest_anonymous_connection_is_refused_first():
    clients = Clients()
    clients.hold("valid", 500, is_authenticated=True)
    clients.hold("many streams", *[10] * 30)
    clients.hold("one request", 150)
    assert clients.refused == {"many streams": Refusal.ANONYMOUS_MEMORY}
    assert (clients.budget.size, clients.budget.anonymous_size) == (650, 150)


def test_authenticated_connections_are_refused_last():
    clients = Clients()
    clients.hold("anonymous", 100)
    large = clients.hold("large", 950, is_authenticated=True)
    assert clients.refused == {"anonymous": Refusal.MEMORY}
    clients.hold("small", 100, is_authenticated=True)
    assert list(clients.refused) == ["anonymous", "large"]
    large.hold("ignored", 500, is_unfinished=True)
    assert clients.budget.size == 100


def test_authenticating_and_closing_return_the_memory():
    clients = Clients()
    account = clients.hold("a", 100, 200)
    account.authenticate()
    account.release(0)
    assert (clients.budget.size, clients.budget.anonymous_size) == (200, 0)
    account.close()
    assert clients.budget.size == 0
    assert not clients.budget.expire(0.0)


def test_only_unfinished_requests_have_a_deadline_that_progress_does_not_move():
    clients = Clients()
    trickle = clients.hold("anonymous", 1)
    clients.hold("valid", 1, is_authenticated=True)
    clients.hold("blocking query", 1, is_unfinished=False)
    for now in (100.0, 159.0):
        trickle.hold(0, int(now), is_unfinished=True)
        clients.budget.expire(now)
    assert not clients.refused
    clients.budget.expire(160.0)
    assert clients.refused == {"anonymous": Refusal.DEADLINE}
    clients.budget.expire(700.0)
    assert list(clients.refused) == ["anonymous", "valid"]


def test_the_event_loop_enforces_deadlines(monkeypatch):
    monkeypatch.setattr("pyconsul.lib.input_accounts._EXPIRE_S", 0.001)

    async def main():
        loop = asyncio.get_running_loop()
        for _ in range(2):  # The timer stops and starts again.
            refused = loop.create_future()
            account = Account(input_budget(loop), refused.set_result)
            account.hold(0, 1, is_unfinished=True)
            while not refused.done():
                loop.time = partial(lambda real: real() + 30, loop.time)
                await asyncio.sleep(0.002)
            assert refused.result() is Refusal.DEADLINE

    asyncio.run(main())


VALUES = st.recursive(
    st.none()
    | st.floats()
    | st.integers(-(2**63), 2**64 - 1)
    | st.binary(max_size=300)
    | st.text(max_size=40)
    | st.builds(msgpack.ExtType, st.just(1), st.binary(max_size=17)),
    lambda inner: (
        st.lists(inner, max_size=20) | st.dictionaries(st.text(max_size=3), inner)
    ),
)


def values_in(value):
    if isinstance(value, dict):
        return 1 + len(value) + sum(map(values_in, value.values()))
    return 1 + sum(map(values_in, value)) if isinstance(value, list) else 1


@given(st.lists(VALUES, max_size=3))
def test_values_are_counted_exactly(value):
    assert count_values(msgpack.packb(value), 10**6) == values_in(value)


def test_values_in_a_config_entry_string_are_counted():
    entry = msgpack.packb({"Meta": [{}] * 1000})
    body = msgpack.packb(msgpack.packb("kind") + msgpack.packb({"Entry": entry}))
    assert count_values(body, 10**6) > 1000


class Stream:
    """A dispatcher for which only the token ``valid`` is valid."""

    def __init__(self):
        self.account, self.caller = Account(InputBudget(), print), FakeCaller()
        self.written = b""
        service = Service(self.caller, METHODS, 1 << 20)
        service.is_authenticated = "valid".__eq__
        self.dispatcher = RpcDispatcher(service, self)

    def write(self, stream, data):
        self.written += data
        return True

    consumed = finish = mock.Mock()


@pytest.mark.parametrize("token", ["", "unknown", "valid"])
def test_many_values_need_a_valid_token(token):
    stream, header = Stream(), {"Seq": 1, "ServiceMethod": "KVS.Get"}
    body = {"Value": [{}] * ANONYMOUS_VALUES_MAX, "Token": token}
    stream.dispatcher.receive(encode_pair(header, body))
    assert (b"rpc_anonymous_values" in stream.written) == (token != "valid")
    assert stream.account.is_authenticated == bool(stream.caller.calls)
    assert stream.account.size == 0


@pytest.mark.parametrize("is_complete", [True, False])
def test_a_large_header_is_not_decoded(is_complete):
    data = encode_pair({f"{n}": "" for n in range(1000)}, {})
    with pytest.raises(FramingError, match="header exceeds"):
        Stream().dispatcher.receive(data if is_complete else data[:-9])


@pytest.mark.parametrize("is_valid", [True, False])
def test_grpc_reads_no_message_before_the_token_is_checked(is_valid):
    async def main():
        verdict, handler = asyncio.get_running_loop().create_future(), mock.Mock()
        transport = mock.Mock(spec=asyncio.Transport)
        transport.is_closing.return_value = False
        transport.get_extra_info.return_value = None
        connection = GrpcConnection(
            bidi_methods={"/a": lambda call: handler}, authenticate=lambda _: verdict
        )
        connection.connection_made(transport)
        fields = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/a")]
        connection.data_received(
            frames.PREFACE
            + frame(frames.SETTINGS, 0, 0)
            + frame(frames.HEADERS, frames.END_HEADERS, 1, hpack.encode(fields))
            + frame(frames.DATA, 0, 1, framed(b"whole") + framed(bytes(9000))[:-1])
        )
        for _ in range(10):
            await asyncio.sleep(0)
        assert transport.pause_reading.called
        assert not handler.identify.called
        if is_valid:
            verdict.set_result(True)
        else:
            verdict.set_exception(StatusError(Status.UNAUTHENTICATED, "unknown"))
        for _ in range(10):
            await asyncio.sleep(0)
        assert not handler.receive.called
        assert handler.identify.call_args_list == [mock.call(b"whole")] * is_valid
        assert connection.account.is_authenticated == is_valid
        assert (connection.account.size > 9000) == is_valid
        connection.connection_lost(None)
        assert input_budget(asyncio.get_running_loop()).size == 0

    asyncio.run(main())
