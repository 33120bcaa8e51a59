"""The typed decoder returns the general decoder's result, or declines."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from pyconsul.net.rpc.codec.methods import METHODS
from pyconsul.types.gomsgpack import (
    MsgpackError,
    decode,
    from_plain,
    pack,
    to_plain,
    try_decode,
    unpack,
)
from pyconsul.types.messages import (
    KeyRequest,
    KVSRequest,
    RegisterRequest,
    Reply,
    Row,
    SessionRequest,
    TxnKVOp,
    TxnOp,
    TxnRequest,
)
from pyconsul.types.records import (
    DirEntry,
    HealthCheck,
    HealthCheckDefinition,
    NodeService,
    ServiceAddress,
    ServiceCheckRef,
    Session,
    Weights,
)

SERVICE = NodeService(
    id="web",
    tags=["a"],
    meta={"k": "v"},
    weights=Weights(passing=3),
    tagged_addresses={"wan": ServiceAddress(address="127.0.0.2", port=1)},
    proxy={"DestinationServiceName": "db"},
)
CHECK = HealthCheck(check_id="c", definition=HealthCheckDefinition(ttl=5))
SET = TxnOp(kv=TxnKVOp(verb="set", dir_ent=DirEntry(key="k", value=b"\xff" * 40)))
SAMPLES = [
    KeyRequest(key="k", min_query_index=(1 << 64) - 1),
    RegisterRequest(node="n", service=SERVICE, checks=[CHECK]),
    SessionRequest(session=Session(node_checks=["a"])),
    SessionRequest(session=Session(service_checks=[ServiceCheckRef(id="c")])),
    TxnRequest(ops=[SET]),
    KVSRequest(op="set", dir_ent=SET.kv.dir_ent),
]
ODD_VALUES = [None, -1, 1 << 63, True, 1.0, "", b"\xff", [], [None], {}, {"a": None}]


def mutations(plain: Any) -> Iterator[Any]:
    """Yield copies of ``plain`` in which one value is replaced or missing."""
    yield from ODD_VALUES
    if isinstance(plain, dict):
        for key, value in plain.items():
            yield {other: plain[other] for other in plain if other != key}
            yield from (plain | {key: changed} for changed in mutations(value))
    elif isinstance(plain, list) and plain:
        yield from ([changed] for changed in mutations(plain[0]))


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: type(sample).__name__)
def test_both_decoders_agree_on_every_field(sample: Any) -> None:
    kind = type(sample)
    assert try_decode(pack(to_plain(sample)), kind) == sample
    for plain in mutations(to_plain(sample)):
        data = pack(plain)
        try:
            expected = repr(from_plain(unpack(data), kind))
        except MsgpackError:
            expected = "None"
        assert repr(try_decode(data, kind)) in (expected, "None"), plain


def test_a_session_keeps_the_checks_of_the_legacy_field():
    data = pack({"Session": {"Checks": ["old"], "NodeChecks": ["new"]}})
    assert decode(data, SessionRequest).session.node_checks == ["new", "old"]


@pytest.mark.parametrize("mode", [{}, {"allow_stale": 1}, {"require_consistent": 1}])
def test_both_decoders_agree_on_the_reply_to_a_key_read(mode):
    method, args = METHODS["KVS.Get"], KeyRequest(key="k", **mode)
    sample = Reply(Row(SET.kv.dir_ent), 7, last_contact_ms=3, filtered=True)
    whole = method.reply_to_plain(sample, args)

    def fields(reply):
        found = {name: getattr(reply, name) for name in Reply.__slots__}
        return found | {"value": reply.value and reply.value.record}

    assert method.try_decode_reply(pack(whole), args).value.record == SET.kv.dir_ent
    for plain in (whole, *mutations(whole)):
        data = pack(plain)
        if (reply := method.try_decode_reply(data, args)) is not None:
            assert fields(reply) == fields(method.reply_from_plain(unpack(data), args))
