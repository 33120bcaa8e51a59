"""The wire format of RPC replies that list state store records (``Row`` objects).

These replies are encoded and decoded one row at a time, so that the work for unchanged
rows is not repeated. See ``reply_encoder.py`` and ``reply_decoder.py``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from pyconsul.types.messages import Row

RowFilter = Callable[[Row], bool]


class RowFormat(msgspec.Struct, frozen=True, eq=False):
    """How to encode and decode the records (``Row`` objects) in an RPC reply."""

    write: Callable[[Any], Any]
    """Converts a row's record to plain msgpack values."""
    decode: Callable[[bytes], Any]
    """Decodes the msgpack of one row to its record; raises ``MsgpackError``."""
    filter_for: Callable[[Any], RowFilter | None] = lambda args: None
    """Given a request's arguments, returns the filter to apply to the received rows.

    Cached replies are keyed by the filter, so it must not be a new function each time.
    """
    rows_of: Callable[[Any], list[Row]] = lambda value: value
    """Returns the rows in a reply's value."""
    with_rows: Callable[[Any, list[Row]], Any] = lambda value, rows: rows
    """Given a reply's value and a list of rows, returns the value with its rows
    replaced.
    """
