from __future__ import annotations

from http_fakes import FakeCaller, FakeCell, ask, make_http_app

from pyconsul.calls.cache import Signal
from pyconsul.calls.query_cache import QueryCache
from pyconsul.http.response_cache import ResponseCache
from pyconsul.types.errors import BadRequestError, NoLeaderError
from pyconsul.types.messages import EmptyRequest, Reply
from pyconsul.types.prepared_queries import QueryDns, QueryResult


def offer_twice(hot: ResponseCache, key: bytes, cell: FakeCell, size: int = 10) -> None:
    for _ in range(2):
        hot.offer(key, 200, b"head", b"x" * size, [cell])


def test_kept_from_the_second_sight_until_a_cell_fires() -> None:
    hot, cell, other = ResponseCache(), FakeCell(), FakeCell()
    hot.offer(b"k", 200, b"head", b"body", [cell, other])
    assert not hot.entries
    assert not cell.waiters
    hot.offer(b"k", 200, b"head", b"body", [cell, other])
    answer = hot.entries[b"k"]
    assert (answer.head, answer.body) == (b"headbody", None)
    cell.fire()
    assert not hot.entries
    assert not other.waiters
    assert hot.size_bytes == 0


def test_bounded_in_bytes_oldest_first() -> None:
    hot, cell = ResponseCache(max_bytes=3000), FakeCell()
    for name in (b"a", b"b", b"c"):
        offer_twice(hot, name, cell, 800)
    assert list(hot.entries) == [b"b", b"c"]
    assert hot.size_bytes <= 3000
    assert len(cell.waiters) == 2


def test_large_answers_are_not_kept_and_clear_leaves_cells() -> None:
    hot, cell = ResponseCache(), FakeCell()
    offer_twice(hot, b"big", cell, (1 << 20) + 1)
    assert not hot.entries
    offer_twice(hot, b"k", cell, 5000)
    assert hot.entries[b"k"].body == b"x" * 5000
    hot.clear()
    assert not hot.entries
    assert not cell.waiters


def test_stale_answers_without_their_age_are_not_kept() -> None:
    hot, cell = ResponseCache(), FakeCell()
    for key, head in ((b"told", b"X-Consul-Lastcontact: 3\r\n\r\n"), (b"not", b"\r\n")):
        for _ in range(2):
            hot.offer(key, 200, head, b"body", [cell], max_contact_ms=5)
    assert list(hot.entries) == [b"told"]


def test_a_response_whose_signal_has_fired_is_not_cached() -> None:
    cache, signal, cell = ResponseCache(), Signal(), FakeCell()
    signal.fire()
    for _ in range(2):
        cache.offer(b"k", 200, b"head", b"body", [cell, signal, cell])
    assert (cache.entries, cache.size_bytes, cell.waiters) == ({}, 0, set())


def cached(caller: FakeCaller, answer: object) -> None:
    caller.answers["Catalog.ListServices"] = answer


def test_cached_misses_then_hits() -> None:
    caller = FakeCaller()
    app = make_http_app(caller)
    cached(caller, Reply({"a": []}, 5, (caller.cell,)))
    first = ask(app, "GET /v1/catalog/services?cached")
    assert b"X-Cache: MISS\r\n" in first.headers
    assert b"Age:" not in first.headers
    second = ask(app, "GET /v1/catalog/services?cached")
    assert b"X-Cache: HIT\r\nAge: 0\r\n" in second.headers
    assert len(caller.calls) == 1
    cached(caller, Reply({"b": []}, 6, (caller.cell,)))
    caller.cell.fire()
    third = ask(app, "GET /v1/catalog/services?cached")
    assert third.body == b'{"b":[]}'
    assert b"X-Cache: HIT\r\n" in third.headers


def test_cached_outlives_the_leader() -> None:
    caller = FakeCaller()
    app = make_http_app(caller)
    cached(caller, Reply({"a": []}, 5, (caller.cell,)))
    ask(app, "GET /v1/catalog/services?cached")
    caller.cell.fire()
    cached(caller, NoLeaderError())
    kept = ask(app, "GET /v1/catalog/services?cached")
    assert (kept.status, kept.body) == (200, b'{"a":[]}')
    assert ask(app, "GET /v1/catalog/services").status == 500
    cached(caller, BadRequestError("no"))
    assert ask(app, "GET /v1/catalog/services?cached").status == 400


def test_cached_is_made_anew_on_request_or_switched_off() -> None:
    caller = FakeCaller()
    app = make_http_app(caller)
    cached(caller, Reply({}, 5, (caller.cell,)))
    line = "GET /v1/catalog/services?cached"
    ask(app, line)
    again = ask(app, line, headers={b"cache-control": b"max-age=0"})
    assert b"X-Cache: MISS" in again.headers
    for harmless in (b"max-age", b"max-age=-1", b"must-revalidate=x", b"no-cache"):
        kept = ask(app, line, headers={b"cache-control": harmless})
        assert b"X-Cache: HIT\r\n" in kept.headers
    bad = ask(app, line, headers={b"cache-control": b"max-age=x"})
    assert (bad.status, bad.body) == (400, b"Invalid Cache-Control header.")
    plain = ask(make_http_app(caller, use_cache=False), line)
    assert b"X-Cache" not in plain.headers


def test_a_waiting_cached_read_shares_the_view_of_the_plain_one_only() -> None:
    caller = FakeCaller()
    app = make_http_app(caller)
    cached(caller, Reply({"a": []}, 5, (caller.cell,)))
    ask(app, "GET /v1/catalog/services?cached&node-meta=k:a")
    caller.cell.fire()
    cached(caller, NoLeaderError())
    line = "GET /v1/catalog/services?cached&index=4&wait=1s&node-meta=k:"
    kept = ask(app, line + "a")
    assert (kept.status, kept.body) == (200, b'{"a":[]}')
    assert ask(app, line + "b").status == 500


def test_a_cached_execution_outlives_the_leader() -> None:
    caller = FakeCaller()
    app = make_http_app(caller)
    line = "GET /v1/query/q/execute?cached&limit=1"
    result = QueryResult(service="web", nodes=[], dns=QueryDns(), datacenter="dc1")
    caller.answers["PreparedQuery.Execute"] = Reply(result, 1)
    first = ask(app, line)
    assert b"X-Cache: MISS" in first.headers
    ask(app, line)
    assert len(caller.calls) == 2  # its order is drawn anew each time
    caller.answers["PreparedQuery.Execute"] = NoLeaderError()
    kept = ask(app, line)
    assert b"X-Cache: HIT" in kept.headers
    assert kept.body == first.body
    assert ask(app, line.replace("cached&", "")).status == 500


class Counted:
    def __init__(self) -> None:
        self.reports: list[tuple[int, float]] = []

    def add_many(self, count: int, value: float) -> None:
        self.reports.append((count, value))


def test_uses_of_a_kept_answer_are_told_once() -> None:
    hot, cell, tally = ResponseCache(), FakeCell(), Counted()
    for _ in range(2):
        hot.offer(b"k", 200, b"head", b"body", [cell], tally=tally)
    answer = hot.entries[b"k"]
    hot.report_hits()
    assert tally.reports == []
    answer.hits, answer.seconds = 3, 0.5
    hot.report_hits()
    hot.report_hits()
    answer.hits = 4
    cell.fire()  # what nobody was told of by then must not be lost
    assert tally.reports == [(3, 500.0), (1, 500.0)]


def test_one_entry_is_fetched_no_more_often_than_allowed() -> None:
    now, caller = [100.0], FakeCaller()
    cached(caller, Reply({}, 1, (caller.cell,)))
    recent = QueryCache(caller, clock=lambda: now[0])
    recent.limit(0.5, 2)

    def fetch() -> bool:
        caller.calls.clear()
        recent.get("Catalog.ListServices", EmptyRequest())
        caller.cell.fire()
        return bool(caller.calls)

    assert [fetch() for _ in range(4)] == [True, True, False, False]
    now[0] += 2.0
    assert [fetch() for _ in range(2)] == [True, False]
    recent.limit(float("inf"), 2)
    assert all(fetch() for _ in range(9))


def test_cached_answers_with_the_last_when_it_may_not_fetch() -> None:
    caller = FakeCaller()
    app = make_http_app(caller, cache_fetch_rate=1e-6, cache_fetch_burst=1)
    cached(caller, Reply({"a": []}, 5, (caller.cell,)))
    ask(app, "GET /v1/catalog/services?cached")
    caller.cell.fire()
    cached(caller, Reply({"b": []}, 6, (caller.cell,)))
    last = ask(app, "GET /v1/catalog/services?cached")
    assert last.body == b'{"a":[]}'
    assert b"X-Cache: HIT\r\nAge: " in last.headers
    assert ask(app, "GET /v1/catalog/services").body == b'{"b":[]}'
