"""The formats of ``auto_config`` on the wire, and how a follower forwards them."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from pyconsul.calls.forwarding import is_unreachable
from pyconsul.lib.protobuf_structs import decode_struct, unknown_fields
from pyconsul.net.rpc import forwarder
from pyconsul.net.rpc.codec.auto_config_messages import ResponseMessage
from pyconsul.net.rpc.codec.bodies import decode_value
from pyconsul.net.rpc.codec.methods import METHODS
from pyconsul.net.rpc.errors import error_from_text
from pyconsul.net.rpc.forwarder import ConsulLeaderCalls, LeaderForwarder
from pyconsul.net.rpc.framing import MIB, MessageReader, encode_value
from pyconsul.net.rpc.insecure_client import CALL_PREFIX, NoResponseError
from pyconsul.net.tls import OutgoingTls
from pyconsul.types.auto_config import (
    INITIAL_CONFIGURATION,
    AutoConfigMapRequest,
    AutoConfigRequest,
)
from pyconsul.types.errors import BadRequestError, ConsulError
from pyconsul.types.mesh import CASignRequest
from pyconsul.types.messages import Reply

DATA = Path(__file__).parents[2] / "data" / "auto-config"
CODEC = METHODS[INITIAL_CONFIGURATION]
EXPECTS_MAP = "codec.decoder: msgpack decode error: AutoConfigRequest: str for map"


def recorded(name):
    _, body = MessageReader(MIB).feed(bytes.fromhex((DATA / f"{name}.hex").read_text()))
    return bytes(body)


def test_consuls_request_is_read_and_written_byte_for_byte():
    body = recorded("consul-request")
    args = CODEC.decode_args(body)
    assert (type(args), args.datacenter, args.node) == (AutoConfigRequest, "dc1", "n2")
    assert args.csr.startswith("-----BEGIN CERTIFICATE REQUEST-----")
    assert args.jwt.startswith("eyJ")
    assert args.jwt not in repr(args)
    assert encode_value(CODEC.args_to_plain(args)) == body
    assert CODEC.decode_args(b"\xc5" + body[1:]) == args


def test_consuls_response_is_read_and_written_without_a_loss():
    body, args = recorded("consul-response"), AutoConfigRequest()
    reply = CODEC.decode_reply(body, args)
    config = reply.value.config
    assert config.acl.tokens.agent == "81eb379b-a1c5-7cc8-0bc3-2a53391b755b"
    assert config.gossip.retry_join_lan == ["127.0.0.1:8301"]
    assert config.acl.tokens.agent not in repr(reply.value)
    assert config.gossip.encryption.key not in repr(reply.value)
    ours, consuls = CODEC.reply_to_plain(reply, args), body[3:]
    assert not [*unknown_fields(consuls, ResponseMessage)]
    assert decode_struct(ours, ResponseMessage) == decode_struct(
        consuls, ResponseMessage
    )
    assert len(ours) == len(consuls) - 4  # Consul also sends two empty messages.


def test_a_request_of_0_11_gets_a_map():
    args = CODEC.decode_args(recorded("0.11-request"))
    assert (type(args), args.node) == (AutoConfigMapRequest, "n2")
    reply = CODEC.decode_reply(recorded("consul-response"), AutoConfigRequest())
    body = encode_value(CODEC.reply_to_plain(reply, args))
    plain = decode_value(body)
    assert plain["Config"]["ACL"]["Tokens"]["Agent"].startswith("81eb379b")
    # Protobuf omits a false value, but 0.11 would then use the key's default.
    assert plain["Config"]["ACL"]["EnableTokenPersistence"] is False
    assert plain["Certificate"]["ValidAfter"] == {"Seconds": 1798986791, "Nanos": 0}
    assert CODEC.decode_reply(body, args).value == reply.value


@pytest.mark.parametrize("message", [b"\x0a\x05a", b"\x08\x01", b"\x4a\x00" * 100])
def test_a_malformed_request_is_rejected(message):
    with pytest.raises(BadRequestError, match="AutoConfigRequest"):
        CODEC.decode_args(encode_value(message))


@pytest.mark.parametrize(
    ("error", "is_repeated"),
    [
        (EXPECTS_MAP, True),
        (f"rpc error making call: {EXPECTS_MAP}", True),
        ("Permission denied: Failed JWT claim assertion", False),
        (f"Permission denied: {EXPECTS_MAP}", False),
        ("codec.decoder: another error", False),
    ],
)
def test_only_a_leader_of_0_11_gets_the_request_again_as_a_map(error, is_repeated):
    sent = []

    async def respond(args):
        sent.append(args)
        if type(args) is AutoConfigRequest:
            raise error_from_text(error)
        return Reply("settings")

    def call(address, method, args, timeout_s):
        return asyncio.ensure_future(respond(args))

    async def act():
        follower = LeaderForwarder(SimpleNamespace(call=call))
        args = AutoConfigRequest(node="a", jwt="j", csr="c")
        reply = follower.forward(INITIAL_CONFIGURATION, args, "127.0.0.1:1")
        return (await asyncio.gather(reply, return_exceptions=True))[0]

    assert isinstance(asyncio.run(act()), Reply) == is_repeated
    assert sent[1:] == [AutoConfigMapRequest(node="a", jwt="j", csr="c")] * is_repeated


def consul_follower(monkeypatch, call):
    monkeypatch.setattr(forwarder, "call_without_certificate", call)
    without_verify_outgoing = OutgoingTls(None, lambda host, port: None)
    consul = ConsulLeaderCalls(without_verify_outgoing, lambda address: True)
    return LeaderForwarder(None, consul=consul)


def test_a_consul_leader_gets_its_own_format_on_few_verified_connections(monkeypatch):
    open_now, counts = set(), []

    async def call(address, tls, method, args, timeout_s):
        assert type(args) is AutoConfigRequest
        assert tls.names("127.0.0.1", 1) is not None
        open_now.add(args.node)
        await asyncio.sleep(0)
        counts.append(len(open_now))
        open_now.remove(args.node)
        return Reply(args.node)

    async def act():
        forward = consul_follower(monkeypatch, call).forward
        requests = [AutoConfigMapRequest(node=str(number)) for number in range(200)]
        await asyncio.gather(
            *(forward(INITIAL_CONFIGURATION, args, "127.0.0.1:1") for args in requests)
        )

    asyncio.run(act())
    assert (len(counts), max(counts)) == (200, 16)


@pytest.mark.parametrize(
    ("error", "sent"),
    [
        (NoResponseError("i/o timeout", was_sent=False), False),
        (NoResponseError("i/o timeout", was_sent=True), True),
        (error_from_text(f"{CALL_PREFIX}No cluster leader"), None),
    ],
)
def test_a_lost_consul_leader_looks_like_any_lost_leader(monkeypatch, error, sent):
    async def call(*_):
        raise error

    async def act():
        forward = consul_follower(monkeypatch, call).forward
        await forward("AutoEncrypt.Sign", CASignRequest(), "127.0.0.1:1")

    with pytest.raises(ConsulError) as caught:
        asyncio.run(act())
    assert is_unreachable(caught.value)
    assert getattr(caught.value, "sent", None) is sent
    assert CALL_PREFIX not in str(caught.value)
