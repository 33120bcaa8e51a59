"""Subscriptions of Consul's client agents, as recorded and over a real server."""

from __future__ import annotations

import contextlib
import json
import socket
import ssl
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import h2.config
import h2.connection
import h2.events
import pytest
from certificates import server_files
from hypothesis import given
from hypothesis import strategies as st

from pyconsul.lib import protobuf
from pyconsul.net.rpc.streaming import messages
from pyconsul.testing import run_agent
from pyconsul.types.records import (
    CheckServiceNode,
    HealthCheck,
    Node,
    NodeService,
    Weights,
)

RECORDED = json.loads(
    (Path(__file__).parents[2] / "data" / "rpc" / "rpc.json").read_text()
)["grpc_subscribe"]
REQUEST = bytes.fromhex(RECORDED["request_hex"])
ANSWERS = [bytes.fromhex(one) for one in RECORDED["responses_hex"]]
ADDRESS = "127.0.0.22"
INSTANCE = CheckServiceNode(
    node=Node(
        id="22222222-2222-2222-2222-222222222222",
        node="c1",
        address=ADDRESS,
        datacenter="dc1",
        tagged_addresses=dict.fromkeys(("lan_ipv4", "lan", "wan_ipv4", "wan"), ADDRESS),
        meta={"consul-network-segment": ""},
        create_index=14,
        modify_index=15,
    ),
    service=NodeService(
        id="web",
        service="web",
        tags=["v1"],
        port=8080,
        weights=Weights(),
        create_index=16,
        modify_index=16,
    ),
    checks=[
        HealthCheck(
            node="c1",
            check_id="serfHealth",
            name="Serf Health Status",
            status="passing",
            output="Agent alive and reachable",
            create_index=14,
            modify_index=14,
        ),
        HealthCheck(
            node="c1",
            check_id="service:web",
            name="Service 'web' check",
            status="critical",
            output="TTL expired",
            service_id="web",
            service_name="web",
            service_tags=["v1"],
            type="ttl",
            create_index=16,
            modify_index=118,
        ),
    ],
)


def test_events_are_those_recorded() -> None:
    asked = messages.read_subscription(REQUEST)
    assert (asked.topic, asked.key, asked.datacenter) == (1, "web", "dc1")
    # The only difference is the order of a map.
    assert sorted(messages.instance_event(118, INSTANCE)) == sorted(ANSWERS[0])
    assert len(messages.instance_event(118, INSTANCE)) == len(ANSWERS[0])
    assert messages.end_of_snapshot(118) == ANSWERS[1]
    assert messages.new_snapshot() == ANSWERS[2]


@given(st.binary(max_size=60))
def test_only_one_error_leaves_the_decoder(data: bytes) -> None:
    try:
        messages.read_subscription(data)
    except protobuf.DecodeError:
        pass


class Client:
    """Speaks gRPC as a client agent does, on a connection of the server port."""

    def __init__(self, port: int, tls: ssl.SSLContext | None = None) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), 20)
        if tls is not None:
            self.socket.sendall(b"\x03")
            self.socket = tls.wrap_socket(self.socket)
        self.http = h2.connection.H2Connection(h2.config.H2Configuration())
        self.http.initiate_connection()
        self.socket.sendall(b"\x08" + self.http.data_to_send())
        self.data = b""
        self.trailers: dict[bytes, bytes] = {}
        self.read()  # its settings, which allow more streams than usual

    def ask(self, path: str, body: bytes) -> None:
        stream = self.http.get_next_available_stream_id()
        post = {":method": "POST", ":scheme": "http", ":path": path}
        headers = post | {":authority": "s1", "content-type": "application/grpc"}
        self.http.send_headers(stream, list(headers.items()))
        message = b"\0" + len(body).to_bytes(4, "big") + body
        self.http.send_data(stream, message, end_stream=True)
        self.socket.sendall(self.http.data_to_send())

    def read(self) -> None:
        for event in self.http.receive_data(self.socket.recv(1 << 16)):
            if isinstance(event, h2.events.DataReceived):
                self.data += event.data
                size = event.flow_controlled_length
                self.http.acknowledge_received_data(size, event.stream_id)
            elif isinstance(event, h2.events.TrailersReceived):
                self.trailers = dict(event.headers)
        self.socket.sendall(self.http.data_to_send())

    def event(self) -> dict[int, Any]:
        """Return the next message."""
        while (
            len(self.data) < 5
            or len(self.data) < int.from_bytes(self.data[1:5], "big") + 5
        ):
            self.read()
        size = int.from_bytes(self.data[1:5], "big")
        found, self.data = self.data[5 : 5 + size], self.data[5 + size :]
        return protobuf.decode(found)

    def status(self) -> int:
        while not self.trailers:
            self.read()
        return int(self.trailers[b"grpc-status"])


@pytest.fixture
def server() -> Iterator[Any]:
    with run_agent() as agent:
        yield agent


@pytest.fixture
def connect(server: Any) -> Iterator[Callable[[], Client]]:
    with contextlib.ExitStack() as closing:

        def client() -> Client:
            made = Client(server.ports["server"])
            closing.enter_context(made.socket)
            return made

        yield client


PATH = "/subscribe.StateChangeSubscription/Subscribe"


def subscription(**fields: Any) -> bytes:
    return (
        protobuf.number(1, fields.get("topic", 1))
        + protobuf.text(2, fields.get("key", "web"))
        + protobuf.number(4, fields.get("index", 0))
        + protobuf.text(5, fields.get("datacenter", ""))
    )


def service_of(event: dict[int, Any]) -> tuple[int, str, int]:
    """Return operation, id and port of an event's instance."""
    update = protobuf.decode(event[10])
    service = protobuf.decode(protobuf.decode(update[2])[2])
    return update.get(1, 0), service[2].decode(), service.get(7, 0)


def register(server: Any, port: int, name: str = "web") -> None:
    body = {"ID": f"{name}-1", "Name": name, "Port": port}
    server.request("PUT", "/v1/agent/service/register", body)


def test_a_client_is_told_what_is_there_then_what_changes(
    server: Any, connect: Callable[[], Client]
) -> None:
    register(server, 80)
    server.wait_for("/v1/health/service/web")
    client = connect()
    client.ask(PATH, subscription())
    assert service_of(client.event()) == (0, "web-1", 80)
    end = client.event()
    assert end[2] == 1
    assert end[1] > 0
    register(server, 8, "other")  # wakes nobody
    register(server, 81)
    changed = client.event()
    assert service_of(changed) == (0, "web-1", 81)
    assert changed[1] > end[1]
    server.request("PUT", "/v1/agent/service/deregister/web-1")
    assert service_of(client.event()) == (1, "web-1", 0)

    # One that comes back with what it has seen long ago begins anew.
    later = connect()
    later.ask(PATH, subscription(index=1))
    assert later.event() == {3: 1}
    assert later.event()[2] == 1


def test_a_client_is_told_of_another_datacenter(
    server: Any, connect: Callable[[], Client]
) -> None:
    with run_agent("-datacenter=dc2", name="other") as there:
        server.join_datacenter(there)
        register(there, 80)
        there.wait_for("/v1/health/service/web")
        client = connect()
        client.ask(PATH, subscription(datacenter="dc2"))
        assert service_of(client.event()) == (0, "web-1", 80)
        assert client.event()[2] == 1
        register(there, 81)
        assert service_of(client.event()) == (0, "web-1", 81)
        there.request("PUT", "/v1/agent/service/deregister/web-1")
        assert service_of(client.event()) == (1, "web-1", 0)


def test_what_cannot_be_served_has_a_status(connect: Callable[[], Client]) -> None:
    for path, body, status in (
        (PATH, subscription(datacenter="nowhere"), 14),
        ("/a.B/C", b"", 12),
        (PATH, subscription(topic=9), 2),
        (PATH, b"\xff", 3),
    ):
        client = connect()
        client.ask(path, body)
        assert client.status() == status


def test_many_subscriptions_on_one_connection(connect: Callable[[], Client]) -> None:
    client = connect()
    for number in range(300):
        client.ask(PATH, subscription(key=f"s{number}"))
    assert [client.event()[2] for _ in range(300)] == [1] * 300


def test_a_server_advertises_tls_and_serves_subscriptions_over_it(
    tmp_path: Path,
) -> None:
    [files] = server_files(tmp_path, "dc1")
    config = tmp_path / "tls.json"
    secured = {
        "ca_file": files.ca_file,
        "cert_file": files.cert_file,
        "key_file": files.key_file,
        "verify_incoming": True,
        "verify_outgoing": True,
    }
    config.write_text(json.dumps(secured))
    with run_agent(f"-config-file={config}") as server:

        def tags() -> list[str | None]:
            return [
                server.request("GET", f"/v1/agent/members{pool}")[0]["Tags"].get(
                    "use_tls"
                )
                for pool in ("", "?wan=1")
            ]

        assert tags() == ["1", "1"]
        for settings, tag in (({}, None), (secured, "1")):
            config.write_text(json.dumps(settings))
            server.request("PUT", "/v1/agent/reload")
            assert tags() == [tag, tag]
        client = Client(server.ports["server"], files.client_context())
        with client.socket:
            client.ask(PATH, subscription())
            assert client.event()[2] == 1
            register(server, 80)
            assert service_of(client.event()) == (0, "web-1", 80)
