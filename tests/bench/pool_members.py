"""Emulates the members of a gossip pool with one UDP and one TCP socket.

The members have addresses from 127.1.0.1, so the sockets need a network namespace that
has only the loopback device. They answer probes and push/pulls, and refute suspicions.
They do not gossip among themselves, and make no RPC calls.
"""

import contextlib
import socket
import struct
import threading
import time
import uuid

import msgpack
from gossip_peers import compressed
from secured_cluster import GOSSIP_KEY

from pyconsul.gossip.keyring import Keyring
from pyconsul.gossip.messages import LAN, MessageType, NodeState
from pyconsul.gossip.packet import make_compound, open_packet
from pyconsul.gossip.stream import decompressed
from pyconsul.lib.timeslice import run_to_end
from pyconsul.serf.messages import Kind

KEYRING = Keyring([GOSSIP_KEY])
_COORDINATE = {"Vec": [1e-4] * 8, "Error": 0.2, "Adjustment": 0.0, "Height": 1e-4}
_PROBES = MessageType.PING, MessageType.INDIRECT_PING
_ACCUSATIONS = MessageType.SUSPECT, MessageType.DEAD
_PACKET_BYTES = 1300


def name_of(number):
    return f"app-{number:06d}.eu-west-1"


def _pack(value):
    return msgpack.packb(value, use_bin_type=False)


def _message(kind, **fields):
    return bytes([kind]) + _pack(fields)


def _sealed(data):
    header = struct.pack(">BI", MessageType.ENCRYPT, len(data) + 29)
    return header + KEYRING.encrypt(data, header)


def _spawn(work, *arguments):
    threading.Thread(target=work, args=arguments, daemon=True).start()


def push_pull(target, state):
    """Send a state to a real agent, and return the size of its response."""
    size = 0
    with socket.create_connection(target) as link, contextlib.suppress(OSError):
        link.sendall(state)
        while data := link.recv(1 << 20):
            size += len(data)
    return size


class Members:
    """The emulated members of one pool. Consul's members compress their state."""

    def __init__(self, numbers, tags, compresses):
        assert [name for _, name in socket.if_nameindex()] == ["lo"]
        self._tags, self._compresses = tags, compresses
        self._tcp, self._udp = socket.socket(), socket.socket(type=socket.SOCK_DGRAM)
        self.port = 0
        for one in self._tcp, self._udp:
            one.bind(("", self.port))
            self.port = one.getsockname()[1]
        self._tcp.listen(1024)
        self._nodes, self._ltimes, self._ltime = {}, {}, 1
        self.off, self.left, self.accused = set(), set(), set()
        self.names = [self._add(number) for number in numbers]
        """The names of the first members."""
        self.is_complete = False
        """Whether the reply to a push/pull lists the members."""
        _spawn(self._serve_packets)
        _spawn(self._serve_streams)

    def _add(self, number):
        name = name_of(number)
        self._nodes[name] = {
            "Addr": bytes(
                [127, 1 + number // 62500, number // 250 % 250, number % 250 + 1]
            ),
            "Incarnation": 1,
            "Meta": b"\xff" + _pack(self._tags | {"id": str(uuid.uuid4())}),
            "Port": self.port,
            "Vsn": b"\1\5\2\2\5\4",
        }
        self._ltime = self._ltimes[name] = self._ltime + 1
        return name

    def state(self, names=None, event=0):
        """Return a push/pull with these members, and an event at that Lamport time."""
        names = list(self._ltimes) if names is None else names
        body = _pack({"ID": str(uuid.uuid4()), "n": "missed", "v": 1})
        events = [{"Name": "consul:event:missed", "Payload": body}]
        serf = _message(
            Kind.PUSH_PULL,
            LTime=self._ltime + 1,
            StatusLTimes={name: self._ltimes[name] for name in names},
            LeftMembers=[name for name in names if name in self.left],
            EventLTime=event + 1,
            Events=[{"LTime": event, "Events": events}] if event else None,
            QueryLTime=1,
        )
        header = _message(
            MessageType.PUSH_PULL, Nodes=len(names), UserStateLen=len(serf), Join=False
        )
        data = b"".join([header, *map(self._record, names), serf])
        return _sealed(compressed(data) if self._compresses else data)

    def _record(self, name):
        state = NodeState.LEFT if name in self.left else NodeState.ALIVE
        return _pack(self._nodes[name] | {"Name": name, "State": int(state)})

    def fail(self, names):
        """Turn these members off, and return the gossip that reports their failure."""
        self.off.update(names)
        return [self._dead(name, self.names[0]) for name in names]

    def revive(self):
        """Turn the failed members on again, and return their gossip."""
        names, self.off = sorted(self.off), set()
        for name in names:
            self._nodes[name]["Incarnation"] += 1
        return list(map(self._alive, names))

    def replace(self, old, number):
        """Let one member leave and a new one join, and return their gossip."""
        self.left.add(old)
        self._ltime = self._ltimes[old] = self._ltime + 1
        new, user = self._add(number), bytes([MessageType.USER])
        return [
            user + _message(Kind.LEAVE, LTime=self._ltimes[old], Node=old),
            self._dead(old, old),
            self._alive(new),
            user + _message(Kind.JOIN, LTime=self._ltimes[new], Node=new),
        ]

    def _alive(self, name):
        return _message(MessageType.ALIVE, Node=name, **self._nodes[name])

    def _dead(self, name, accuser):
        number = self._nodes[name]["Incarnation"]
        return _message(MessageType.DEAD, Incarnation=number, Node=name, From=accuser)

    def gossip(self, messages, targets):
        """Send messages in full packets, slowly enough for the sockets' buffers."""
        packets = [[]]
        for message in messages:
            if sum(map(len, packets[-1])) + len(message) > _PACKET_BYTES:
                packets.append([])
            packets[-1].append(message)
        for packet in packets:
            for target in targets:
                self._send(make_compound(packet), target)
            time.sleep(0.02)

    def _send(self, data, target):
        self._udp.sendto(KEYRING.encrypt(data), target)

    def _responds(self, name):
        return name in self._nodes and name not in self.off and name not in self.left

    def _serve_packets(self):
        while True:
            data, source = self._udp.recvfrom(65536)
            for one in open_packet(data, KEYRING, LAN):
                if one[0] in (*_PROBES, *_ACCUSATIONS):
                    body = msgpack.unpackb(one[1:], raw=True)
                    if response := self._respond(one[0], body):
                        self._send(response, source)

    def _respond(self, kind, body):
        name, number = body.get(b"Node", b"").decode(), body.get(b"SeqNo")
        if not self._responds(name):
            is_indirect = kind == MessageType.INDIRECT_PING
            return _message(MessageType.NACK, SeqNo=number) if is_indirect else None
        if kind in _PROBES:
            payload = b"\1" + _pack(_COORDINATE)
            return _message(MessageType.ACK, SeqNo=number, Payload=payload)
        if body[b"Incarnation"] < self._nodes[name]["Incarnation"]:
            return None
        self.accused.add(name)
        self._nodes[name]["Incarnation"] = body[b"Incarnation"] + 1
        return self._alive(name)

    def _serve_streams(self):
        while True:
            _spawn(self._serve_stream, self._tcp.accept()[0])

    def _serve_stream(self, link):
        with link, link.makefile("rb") as file, contextlib.suppress(OSError):
            _, high, middle, low = socket.inet_aton(link.getsockname()[0])
            name, header = (
                name_of((high - 1) * 62500 + middle * 250 + low - 1),
                file.read(5),
            )
            data = file.read(int.from_bytes(header[1:]))
            if not (data and self._responds(name)):
                file.read()  # Stay silent until the peer gives up.
                return
            if len(data) < 300:
                plain = run_to_end(decompressed(KEYRING.decrypt(data, header)))
                if plain[0] == MessageType.PING:
                    number = msgpack.unpackb(plain[1:], raw=True)[b"SeqNo"]
                    meta = self._nodes[name]["Meta"]
                    link.sendall(
                        _sealed(_message(MessageType.ACK, SeqNo=number, Payload=meta))
                    )
                    return
            link.sendall(self.state(None if self.is_complete else []))
