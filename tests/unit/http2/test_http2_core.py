"""The HTTP/2 core, with the ``h2`` package as its peer and oracle."""

import contextlib
import random
from collections import defaultdict

import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.settings import SettingCodes
from scale import scaled

from pyconsul_support.http2 import core, frames, hpack
from pyconsul_support.http2.errors import ErrorCode, RemoteProtocolError
from pyconsul_support.http2.frames import END_HEADERS, END_STREAM, HEADERS, frame

GET = [(b":method", b"GET"), (b":scheme", b"http"), (b":authority", b"a")]
GET += [(b":path", b"/")]
OK = [(b":status", b"200")]
WHOLE = END_HEADERS | END_STREAM
FUZZ_SEEDS = scaled(3000, 100_000, quick=500)


class Recorder:
    def __init__(self):
        self.headers, self.trailers, self.resets = {}, {}, {}
        self.bodies = defaultdict(bytes)
        self.ended, self.drained = set(), []

    def on_headers(self, stream_id, headers, is_last):
        assert stream_id not in self.headers
        self.headers[stream_id] = headers
        self.on_data(stream_id, b"", is_last)

    def on_data(self, stream_id, data, is_last):
        assert stream_id in self.headers
        assert stream_id not in self.ended
        assert stream_id not in self.resets
        self.bodies[stream_id] += data
        if is_last:
            self.ended.add(stream_id)

    def on_trailers(self, stream_id, headers):
        self.trailers[stream_id] = headers
        self.on_data(stream_id, b"", True)

    def on_reset(self, stream_id, code):
        assert stream_id not in self.resets
        self.resets[stream_id] = code

    def on_drained(self, stream_id):
        self.drained.append(stream_id)


class Pair:
    """Our connection and an ``h2`` connection, each with a record of what it got."""

    def __init__(self, *, is_client=False, seed=0, **options):
        self.rng = random.Random(seed)
        self.got, self.peer_got = Recorder(), Recorder()
        self.ours = core.Connection(self.got, is_client=is_client, **options)
        self.peer = H2Connection(H2Configuration(client_side=not is_client))
        self.peer.initiate_connection()
        self.acknowledges = True
        self.events = []
        self.exchange()

    def exchange(self):
        """Deliver bytes in both directions, in random pieces, until none are left."""
        while True:
            incoming, outgoing = self.peer.data_to_send(), self.ours.data_to_send()
            if not (incoming or outgoing):
                return
            while incoming:
                size = self.rng.choice((1, 8, 100, 20_000, 200_000))
                self.inject(incoming[:size])
                incoming = incoming[size:]
            for event in self.peer.receive_data(outgoing):
                self._record(event)

    def inject(self, data, now=0.0):
        self.ours.feed(data)
        while self.ours.process(now, 3):
            pass

    def _record(self, event):
        self.events.append(event)
        got = self.peer_got
        if isinstance(event, events.RequestReceived | events.ResponseReceived):
            got.on_headers(event.stream_id, dict(event.headers), False)
        elif isinstance(event, events.TrailersReceived):
            got.trailers[event.stream_id] = dict(event.headers)
        elif isinstance(event, events.DataReceived):
            got.on_data(event.stream_id, event.data, False)
            if self.acknowledges:
                size = event.flow_controlled_length
                self.peer.acknowledge_received_data(size, event.stream_id)
        elif isinstance(event, events.StreamEnded):
            got.ended.add(event.stream_id)
        elif isinstance(event, events.StreamReset):
            got.on_reset(event.stream_id, event.error_code)

    def peer_sends(self, stream_id, body):
        for at in range(0, len(body), 16_000):
            padding = self.rng.choice((None, 0, 200))
            self.peer.send_data(stream_id, body[at : at + 16_000], pad_length=padding)
            self.exchange()

    def rejects(self, data, code):
        with pytest.raises(RemoteProtocolError) as caught:
            self.inject(data)
        assert caught.value.code is code
        last = self.ours.data_to_send()[-(17 + len(str(caught.value))) :]
        (goaway,) = self.peer.receive_data(last)
        assert goaway.error_code == code


def random_message(rng):
    extra = [(b"x-large", b"v" * rng.choice((1, 1, 1, 200)))]
    body = rng.randbytes(rng.choice((0, 1, 1000, 16_384, 16_385, 150_000)))
    trailers = [(b"grpc-status", b"0")] if rng.random() < 0.3 else []
    return extra, body, trailers


def request(stream_id, fields=GET, flags=WHOLE):
    return frame(HEADERS, flags, stream_id, hpack.encode(fields))


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("is_client", [False, True])
def test_random_conversations_arrive_unchanged(seed, is_client):
    pair = Pair(is_client=is_client, seed=seed)
    rng, ours, peer = pair.rng, pair.ours, pair.peer
    messages = {
        one: (random_message(rng), random_message(rng)) for one in range(1, 20, 2)
    }

    def we_send(stream_id):
        extra, body, trailers = messages[stream_id][0]
        if is_client:
            assert (
                ours.open_stream(hpack.encode(GET + extra), is_last=False) == stream_id
            )
        else:
            ours.send_headers(stream_id, hpack.encode(OK + extra), is_last=False)
        cut = rng.randint(0, len(body))
        ours.send_data(stream_id, body[:cut], is_last=False)
        ours.send_data(stream_id, body[cut:], is_last=not trailers)
        if trailers:
            ours.send_headers(stream_id, hpack.encode(trailers), is_last=True)

    def peer_sends(stream_id):
        extra, body, trailers = messages[stream_id][1]
        if is_client:
            peer.send_headers(stream_id, [(b":status", b"103")])
            peer.send_headers(stream_id, OK + extra)
        else:
            peer.send_headers(stream_id, GET + extra, priority_weight=3)
        pair.peer_sends(stream_id, body)
        if trailers:
            peer.send_headers(stream_id, trailers, end_stream=True)
        else:
            peer.end_stream(stream_id)

    peer.update_settings({SettingCodes.HEADER_TABLE_SIZE: rng.choice((0, 100))})
    pair.exchange()
    for send in (we_send, peer_sends) if is_client else (peer_sends, we_send):
        for stream_id in messages:
            send(stream_id)
        pair.exchange()
    for stream_id, both in messages.items():
        for got, (extra, body, trailers) in zip(
            (pair.peer_got, pair.got), both, strict=True
        ):
            assert got.headers[stream_id][b"x-large"] == extra[0][1]
            assert got.bodies[stream_id] == body
            assert got.trailers.get(stream_id, {}) == dict(trailers)
            assert stream_id in got.ended
    assert (len(ours), ours.queued_bytes) == (0, 0)


def test_large_headers_and_bodies_larger_than_the_window_pass():
    pair = Pair()
    large = [(b"x-large", b"v" * 20_000)] * 2
    pair.peer.send_headers(1, GET + large)
    pair.peer_sends(1, bytes(3 << 19))
    pair.ours.send_headers(1, hpack.encode(OK + large), is_last=True)
    pair.exchange()
    assert len(pair.got.bodies[1]) == 3 << 19
    assert pair.got.headers[1] == dict(GET + large)
    assert pair.peer_got.headers[1] == dict(OK + large)


def test_data_waits_for_the_windows_and_for_the_socket():
    pair = Pair()
    pair.acknowledges = False
    pair.peer.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 10})
    pair.peer.send_headers(1, GET, end_stream=True)
    pair.exchange()
    pair.ours.send_headers(1, hpack.encode(OK), is_last=False)
    pair.ours.send_data(1, bytes(100_000), is_last=True)
    pair.exchange()
    assert pair.ours.queued_bytes_of(1) == 99_990
    pair.peer.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 200_000})
    pair.exchange()
    assert len(pair.peer_got.bodies[1]) == 65_535
    pair.peer.increment_flow_control_window(100_000)
    pair.inject(pair.peer.data_to_send())
    assert pair.ours.data_to_send(is_paused=True) == b""
    assert pair.got.drained == []
    pair.exchange()
    assert (pair.peer_got.ended, pair.got.drained) == ({1}, [1])


def test_a_small_response_does_not_wait_for_a_large_one():
    pair = Pair()
    for stream_id, size in ((1, 500_000), (3, 20_000)):
        pair.peer.send_headers(stream_id, GET, end_stream=True)
        pair.inject(pair.peer.data_to_send())
        pair.ours.send_headers(stream_id, hpack.encode(OK), is_last=False)
        pair.ours.send_data(stream_id, bytes(size), is_last=True)
    pair.exchange()
    assert pair.got.drained == [3, 1]


def test_a_reset_discards_queued_data_and_later_sends():
    pair = Pair()
    pair.peer.send_headers(1, GET, end_stream=True)
    pair.exchange()
    pair.ours.send_data(1, bytes(100_000), is_last=False)
    pair.peer.reset_stream(1, ErrorCode.CANCEL)
    pair.inject(pair.peer.data_to_send())
    pair.ours.send_data(1, b"late", is_last=True)
    assert pair.got.resets == {1: ErrorCode.CANCEL}
    assert (pair.ours.data_to_send(), pair.ours.queued_bytes) == (b"", 0)


def test_goaway_refuses_the_streams_that_the_server_has_not_seen():
    pair = Pair(is_client=True)
    for _ in range(3):
        pair.ours.open_stream(hpack.encode(GET), is_last=True)
    pair.inject(frame(frames.GOAWAY, 0, 0, (1).to_bytes(4) + bytes(4)))
    assert pair.got.resets == dict.fromkeys((3, 5), ErrorCode.REFUSED_STREAM)
    assert not pair.ours.can_open
    pair.inject(request(1, OK))
    assert pair.got.ended == {1}


def test_pings_are_acknowledged():
    pair = Pair()
    pair.peer.ping(b"12345678")
    pair.exchange()
    assert pair.events[-1].ping_data == b"12345678"


def test_streams_above_the_limit_are_refused():
    pair = Pair(max_streams=2)
    assert pair.peer.remote_settings.max_concurrent_streams == 2
    pair.inject(request(1) + request(3) + request(5))
    assert set(pair.got.headers) == {1, 3}
    refusal = frame(frames.RST_STREAM, 0, 5, ErrorCode.REFUSED_STREAM.to_bytes(4))
    assert pair.ours.data_to_send() == refusal
    pair.ours.send_headers(1, hpack.encode(OK), is_last=True)
    pair.inject(request(7))
    assert 7 in pair.got.headers


@pytest.mark.parametrize(
    "trigger",
    [
        lambda one: frame(frames.RST_STREAM, 0, one, bytes(4)),
        lambda one: frame(frames.DATA, 0, one, b"after the end"),
    ],
)
def test_resets_are_limited_by_rate(trigger):
    pair = Pair(max_streams=10)
    pairs = (request(one) + trigger(one) for one in range(1, 10_000, 2))
    for step in range(500):
        pair.inject(next(pairs), now=step / 100)
    pair.rejects(b"".join(pairs), ErrorCode.ENHANCE_YOUR_CALM)
    assert len(pair.got.headers) <= 500 + 41


@pytest.mark.parametrize(
    "flood",
    [
        frame(frames.PING, 0, 0, bytes(8)) * 10_001,
        frame(frames.SETTINGS, 0, 0) * 10_001,
        frame(frames.PRIORITY, 0, 1, bytes(5)) * 10_001,
        request(1, flags=END_HEADERS) + frame(frames.DATA, 0, 1) * 10_001,
        request(1, flags=0) + frame(frames.CONTINUATION, 0, 1) * 17,
        request(1, flags=0) + frame(frames.CONTINUATION, 0, 1, bytes(16_384)) * 64,
    ],
    ids=["ping", "settings", "priority", "data", "continuations", "header size"],
)
def test_a_flood_closes_the_connection(flood):
    Pair().rejects(flood, ErrorCode.ENHANCE_YOUR_CALM)


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (frame(frames.DATA, 0, 0, b"x"), "PROTOCOL"),
        (frame(frames.DATA, 0, 1, b"x"), "PROTOCOL"),
        (request(0), "PROTOCOL"),
        (request(2), "PROTOCOL"),
        (request(1, flags=0) + request(3), "PROTOCOL"),
        (frame(frames.CONTINUATION, END_HEADERS, 1), "PROTOCOL"),
        (frame(frames.PUSH_PROMISE, END_HEADERS, 1, bytes(4)), "PROTOCOL"),
        (frame(frames.RST_STREAM, 0, 1, bytes(4)), "PROTOCOL"),
        (frame(HEADERS, WHOLE | frames.PADDED, 1, b"\x05abc"), "PROTOCOL"),
        (frame(frames.PING, 0, 1, bytes(8)), "PROTOCOL"),
        (frame(frames.WINDOW_UPDATE, 0, 0, bytes(4)), "PROTOCOL"),
        (frame(frames.SETTINGS, 0, 0, frames.SETTING.pack(5, 1)), "PROTOCOL"),
        (frame(frames.SETTINGS, 0, 0, frames.SETTING.pack(4, 1 << 31)), "FLOW_CONTROL"),
        (frame(frames.WINDOW_UPDATE, 0, 0, b"\x7f\xff\xff\xff"), "FLOW_CONTROL"),
        (frame(frames.SETTINGS, 0, 0, bytes(5)), "FRAME_SIZE"),
        (frame(frames.PING, 0, 0, bytes(7)), "FRAME_SIZE"),
        (frame(frames.DATA, 0, 1, bytes(16_385))[:9], "FRAME_SIZE"),
        (frame(HEADERS, WHOLE, 1, b"\xff\x00"), "COMPRESSION"),
    ],
)
def test_a_protocol_violation_closes_the_connection(data, code):
    Pair().rejects(data, ErrorCode[f"{code}_ERROR"])


@pytest.mark.parametrize(
    "fields",
    [
        GET[1:],
        GET[:3],
        [*GET, GET[3]],
        [*GET, *OK],
        [(b"a", b"b"), *GET],
        [*GET[:3], (b":path", b"")],
        [*GET[:3], (b":path", b"/ HTTP/1.1")],
        [(b":method", b"G T"), *GET[1:]],
        [*GET, (b"Upper", b"b")],
        [*GET, (b"a: b", b"c")],
        [*GET, (b"a", b"b\r\nx-consul-token: c")],
        [*GET, (b"a", b" b")],
        [*GET, (b"transfer-encoding", b"chunked")],
        [*GET, (b"content-length", b"1")],
        [*GET, (b"content-length", b"-0")],
    ],
)
def test_a_malformed_request_fails_only_its_stream(fields):
    pair = Pair()
    pair.inject(request(1, fields) + request(3))
    assert set(pair.got.headers) == {3}
    reset = frame(frames.RST_STREAM, 0, 1, ErrorCode.PROTOCOL_ERROR.to_bytes(4))
    assert pair.ours.data_to_send() == reset


@pytest.mark.parametrize("body", [b"ab", b"abcd"])
def test_a_body_must_match_its_content_length(body):
    pair = Pair()
    pair.inject(request(1, [*GET, (b"content-length", b"3")], END_HEADERS))
    pair.inject(frame(frames.DATA, END_STREAM, 1, body))
    assert (pair.got.resets, pair.got.ended) == ({1: ErrorCode.PROTOCOL_ERROR}, set())


def test_cookies_are_joined():
    pair = Pair()
    pair.inject(request(1, [*GET, (b"cookie", b"a=1"), (b"cookie", b"b=2")]))
    assert pair.got.headers[1][b"cookie"] == b"a=1; b=2"


def recorded_conversation(is_client):
    """Return valid frames of every type, as a peer of the given side sends them."""
    head = OK if is_client else GET
    block = hpack.encode(head)
    return [
        frame(frames.SETTINGS, 0, 0, frames.SETTING.pack(4, 20)),
        frame(HEADERS, END_HEADERS, 1, block + b"\x40\x01a\x82\x1c\x7f"),
        frame(frames.DATA, frames.PADDED, 1, b"\x02body\0\0"),
        frame(HEADERS, END_STREAM, 3, block[:1]),
        frame(frames.CONTINUATION, END_HEADERS, 3, block[1:] + b"\xbe"),
        frame(frames.WINDOW_UPDATE, 0, 3, (50).to_bytes(4)),
        frame(frames.SETTINGS, 0, 0, frames.SETTING.pack(4, 5)),
        request(1, [(b"trailer", b"1")]),
        frame(HEADERS, END_HEADERS | frames.HAS_PRIORITY, 5, bytes(5) + block),
        frame(frames.PING, 0, 0, bytes(8)),
        frame(frames.RST_STREAM, 0, 5, bytes(4)),
        frame(frames.WINDOW_UPDATE, 0, 1, (500).to_bytes(4)),
        frame(frames.GOAWAY, 0, 0, (3).to_bytes(4) + bytes(4)),
    ]


@pytest.mark.parametrize("is_client", [False, True])
def test_mutated_conversations_raise_only_the_declared_error(is_client):
    survived = 0
    for seed in range(FUZZ_SEEDS):
        rng = random.Random(seed)
        parts = [bytearray(part) for part in recorded_conversation(is_client)]
        for _ in range(rng.randrange(4)):
            part = rng.choice(parts)
            if rng.random() < 0.3:
                parts.insert(rng.randrange(1, len(parts)), bytearray(part))
            else:
                part[rng.randrange(2, len(part))] ^= 1 << rng.randrange(8)
        got = Recorder()
        ours = core.Connection(got, is_client=is_client)
        for _ in range(3 if is_client else 0):
            ours.open_stream(hpack.encode(GET), is_last=False)
        ours.feed(b"" if is_client else frames.PREFACE)
        try:
            with contextlib.suppress(RemoteProtocolError):
                for part in parts:
                    ours.feed(bytes(part))
                    ours.process(0.0)
                    for stream_id in got.headers:
                        ours.send_data(stream_id, bytes(30), is_last=rng.random() < 0.3)
                    ours.data_to_send(is_paused=rng.random() < 0.2)
                survived += got.ended >= {1, 3}
            assert ours.queued_bytes == sum(map(ours.queued_bytes_of, got.headers))
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    assert FUZZ_SEEDS / 4 < survived < FUZZ_SEEDS * 3 / 4


def test_a_request_with_a_lower_stream_id_closes_the_connection():
    pair = Pair()
    pair.inject(frame(HEADERS, WHOLE, 5, hpack.encode(GET)))
    with pytest.raises(RemoteProtocolError, match="invalid stream ID"):
        pair.inject(frame(HEADERS, WHOLE, 3, hpack.encode(GET)))


def test_trailers_of_a_reset_stream_are_ignored():
    pair = Pair()
    pair.inject(frame(HEADERS, END_HEADERS, 1, hpack.encode(GET)))
    pair.ours.reset(1, ErrorCode.CANCEL)
    pair.inject(frame(HEADERS, WHOLE, 1, hpack.encode([(b"a", b"b")])))
    assert not pair.ours.is_closing


@pytest.mark.parametrize("values", [[b"gzip"], [b"gzip", b"trailers"], [b"trailers"]])
def test_te_can_only_be_trailers(values):
    pair = Pair()
    fields = GET + [(b"te", value) for value in values]
    pair.inject(frame(HEADERS, WHOLE, 1, hpack.encode(fields)))
    assert (1 in pair.got.headers) == (values == [b"trailers"])


def test_priority_without_a_stream_closes_the_connection():
    with pytest.raises(RemoteProtocolError, match="PRIORITY"):
        Pair().inject(frame(frames.PRIORITY, 0, 0, bytes(5)))
