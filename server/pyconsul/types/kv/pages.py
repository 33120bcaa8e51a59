"""The limit and the cursor of a page of keys."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

from pyconsul.types.errors import BadRequestError
from pyconsul.types.messages import Row
from pyconsul_support.limits import Limit

PAGE_KEYS = Limit(10_000, "kv_page_keys")
"""The `limit` of a page of keys; a larger one gets status 400."""


def check_limit(limit: int) -> None:
    """Raise ``BadRequestError`` unless ``limit`` is a valid page size."""
    if limit < 1 or PAGE_KEYS.is_below(limit):
        raise BadRequestError(f"Invalid limit: it must be from 1 to {PAGE_KEYS}")


def cut_page[T: (Row, str)](
    items: Sequence[T], after: str, limit: int
) -> tuple[Sequence[T], str]:
    """Return a page of a server's result, and the next page's cursor or ``""``.

    Consul and pyconsul 0.2 ignore the limit and the cursor, and return all keys.
    """
    start = bisect_right(items, _bytes(after), key=lambda item: _bytes(_key(item)))
    page = items[start : start + limit]
    return page, _key(page[-1]) if start + limit < len(items) else ""


def _key(item: Row | str) -> str:
    return item if isinstance(item, str) else item.record.key


def _bytes(key: str) -> bytes:
    return key.encode("utf-8", "surrogateescape")
