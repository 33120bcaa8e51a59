"""Every call captured of real Consul, played into the RPC port of an agent.

Answers have the header and the shape of Consul's, whatever the data in them.
"""

from __future__ import annotations

import json
import socket
from pathlib import Path
from typing import Any, cast

import pytest
from running_agent import RunningAgent

from pyconsul.net.rpc.framing import PairReader
from pyconsul.types.gomsgpack import unpack_stream

DATA = Path(__file__).parents[2] / "data" / "rpc" / "rpc.json"
CALLS: list[dict[str, Any]] = json.loads(DATA.read_text())["rpc"]
WAIT_S = 60.0

MAKES_AN_ID = {"rpc-session-apply", "rpc-preparedquery-apply"}


def asked(port: int, request: bytes) -> tuple[dict[str, Any], Any]:
    """Return header and body of the answer to a request."""
    with socket.create_connection(("127.0.0.1", port), WAIT_S) as connection:
        connection.sendall(b"\0" + request)
        reader, pair = PairReader(1 << 24), None
        while pair is None:
            data = connection.recv(1 << 16)
            assert data, "closed without an answer"
            pair = reader.feed(data)
        return pair


def shape(body: Any) -> Any:
    """What a type has: names of fields, or what kind of value it is."""
    if isinstance(body, dict):
        return sorted(cast("dict[str, Any]", body))
    return body if isinstance(body, bool) else type(body).__name__


@pytest.mark.timeout(240)
def test_captured_calls_are_answered_as_consul_does(agent: RunningAgent) -> None:
    port = agent.ports["server"]
    agent.get("/v1/connect/ca/roots")  # waits for the first
    ids: dict[bytes, bytes] = {}
    for call in CALLS:
        request = bytes.fromhex(call["request_hex"])
        for theirs, mine in ids.items():
            request = request.replace(theirs, mine)
        captured = unpack_stream([bytes.fromhex(call["response_hex"])], 1 << 24)
        header, body = captured
        ours, found = asked(port, request)
        assert ours == header, call["id"]
        if call["id"] == "rpc-discoverychain-get":
            # Only ours name the entries that decided; Consul's agents skip the field.
            del found["Entries"]
        if call["id"] == "rpc-status-raftstats":
            # Our servers compare their clocks through these fields.
            del found["SystemTime"], found["ClockSteady"]
            # Followers report this as metrics, once the leader has evaluated it.
            found.pop("Autopilot", None)
        assert shape(found) == shape(body), call["id"]
        if call["id"] in MAKES_AN_ID:
            ids[body.encode()] = found.encode()
    assert len(ids) == len(MAKES_AN_ID)
    # All that, and the agent is well.
    assert agent.get("/v1/status/leader")
