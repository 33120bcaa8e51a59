"""Agents release what belongs to deleted objects; see also ``bench/memory.py``."""

import gc
import time
import uuid
from collections import Counter

import pytest
from lifecycles import Connection, run_cycles
from scale import scaled

from pyconsul.acl import weak_cache
from pyconsul.calls import acl_cache
from pyconsul.lib.garbage import collection_paused
from pyconsul.net.rpc import reply_decoder
from pyconsul.testing import run_cluster

ROOT = "management-secret"
CYCLES = scaled(100, 1000)
FAILING_READS = (
    ("agent/self", "ACL not found"),
    ("agent/connect/ca/leaf/web", "Connect must be enabled"),
    ("catalog/services?cached", "ACL not found"),
    ("health/service/web?cached&index=1", "ACL not found"),
)
BOUNDED = {"Entry", "Change", "Query", "ViewKey", "_Writes", "SeriesSnapshot"}
"""The Raft log, the change history, parsed URLs, the retry times of views, and the
metrics of the last interval, which exist only once an interval has ended."""


def count_objects():
    gc.unfreeze()
    types = Counter(map(type, gc.get_objects()))
    return Counter(
        {
            kind: count
            for kind, count in types.items()
            if str(kind.__module__).startswith(("pyconsul", "_asyncio", "asyncio"))
            and kind.__name__ not in BOUNDED
        }
    )


def use_unknown_tokens(address, count):
    """The lookups fail, as they do for a token that was deleted while it was in use."""
    connection = Connection(address)
    with connection.socket:
        for path, error in FAILING_READS * count:
            connection.send(uuid.uuid4(), f"GET /v1/{path}")
            with pytest.raises(OSError, match=error):
                connection.receive()


def test_no_kind_of_object_accumulates(monkeypatch):
    monkeypatch.setattr(weak_cache, "RECENT_MAX", 2)
    monkeypatch.setattr(acl_cache, "_STALE_MAX", 4)
    monkeypatch.setattr(acl_cache, "_LINKED_MAX", 4)
    monkeypatch.setattr(reply_decoder, "TURNOVER_REPLIES", 1)
    monkeypatch.setattr(reply_decoder, "TURNOVER_ROTATION_S", 0)
    settings = {"acl": {"token_ttl": "100ms"}}
    with run_cluster(1, 1, token=ROOT, settings=settings) as cluster:
        address = "127.0.0.1", cluster.clients[0].ports["http"]

        def count_after(cycles):
            for _ in range(cycles // 10):
                run_cycles(address, ROOT, 10)
                use_unknown_tokens(address, 10)
            for _ in range(4):  # Caches evict old entries when they get new ones.
                time.sleep(0.3)
                run_cycles(address, ROOT, 2)
            return count_objects()

        # An agent rarely collects old objects, so reference cycles count as leaks.
        with collection_paused():
            before = count_after(10)
            growth = count_after(CYCLES) - before
        assert {kind: n for kind, n in growth.items() if n >= CYCLES * 0.8} == {}
