"""Inputs for the parsers of cluster peering, in ``parser_table.py``."""

import base64
from functools import cache

from pyconsul.lib.protobuf_structs import encode_struct
from pyconsul.mesh import certificates
from pyconsul.mesh.settings import Settings
from pyconsul.peering import tokens
from pyconsul.peering.core import Session
from pyconsul.peering.instances import encode_instance
from pyconsul.peering.messages import Open, ResourceType
from pyconsul.types.peering.records import Peering
from pyconsul.types.records import CheckServiceNode, HealthCheck, Node, NodeService


def instance(number=0, tags=1):
    return encode_instance(
        CheckServiceNode(
            node=Node(node=f"n{number}", address="127.0.0.1", meta={"k": "v"}),
            service=NodeService(id="web", service="web", port=80, tags=["a"] * tags),
            checks=[HealthCheck(status="passing")],
        )
    )


def _stream():
    session = Session(0)
    session.dial(Open(peer_id="id", secret="secret"), 0)
    session.send_resource(ResourceType.SERVICE, "web", instance())
    session.terminate()
    return session.data_to_send()


STREAM = _stream()


def read_stream(data):
    """Read messages as an acceptor does after it has authenticated the dialer."""
    session = Session(0)
    session.accept(0)
    session.feed(data)
    while session.next_event(0) is not None:
        yield


@cache
def _root():
    return certificates.make_root("example.consul", Settings(), 1, 0).certificate


def token(roots=1, addresses=1):
    """Return the JSON document inside a peering token."""
    content = tokens.Token(
        ca=[_root()] * roots,
        server_addresses=["127.0.0.1:1"] * addresses,
        server_name="server.dc1.peering.example.consul",
        peer_id="id",
    )
    return base64.b64decode(tokens.encode_token(content))


def largest_record():
    addresses = ["h" * 255 + ":1"] * int(tokens.ADDRESSES_MAX)
    return encode_struct(
        Peering(
            meta={f"k{number}": "v" * 512 for number in range(64)},
            peer_ca_pems=["c" * (16 << 10)] * int(tokens.ROOTS_MAX),
            peer_server_addresses=addresses,
            manual_server_addresses=addresses,
        )
    )


def fail(error):
    """Turn a skipped instance into an error of the whole message."""
    raise error
