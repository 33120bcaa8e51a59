"""Read one page of a KV listing, at a cost that depends on the size of the page.

A page has one item more than its limit if the listing continues. The agent that made
the call cuts it with ``types.kv.pages.cut_page``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyconsul.acl.authorizer import Authorizer
from pyconsul.lib.timeslice import LazyFilter, SlicedWork
from pyconsul.state.memdb.key_encoding import from_byte_key, to_byte_key
from pyconsul.state.memdb.ordered import prefix_end
from pyconsul.state.memdb.watch import Read
from pyconsul.state.store import StateStore
from pyconsul.state.tables.kv import HIDDEN_PREFIX
from pyconsul.types.errors import InternalKeyError
from pyconsul.types.kv.pages import check_limit
from pyconsul.types.messages import Row

_STEPS_PER_SLICE = 1024
_AFTER_ALL = "\u0100"  # Names have one character for each byte.


class Page(LazyFilter[Any]):
    """The scan for one page, which skips the ranges that the token cannot read."""

    def __init__(
        self,
        state: StateStore,
        authz: Authorizer,
        prefix: str,
        after: str,
        limit: int | None,
        separator: str | None = None,
    ) -> None:
        """``separator`` is ``None`` for a page of rows instead of names.

        Without a ``limit``, the page has the whole listing.
        """
        if limit is not None:
            check_limit(limit)
        if prefix.startswith(HIDDEN_PREFIX):
            raise InternalKeyError(HIDDEN_PREFIX)
        self._state, self._authz, self._prefix = state, authz, prefix
        self.removed_any = False
        work = self._scan(
            state.kv_rows.first_from, to_byte_key(after), limit, separator
        )
        super(LazyFilter, self).__init__(work)  # The scan does its own filtering.

    def read(self) -> Read:
        """Return the page, which is lazy unless it needed only one slice."""
        try:
            next(self.work)
        except StopIteration as end:
            return self._state.kv_prefix_read(end.value, self._prefix)
        read = self._state.kv_prefix_read(self, self._prefix)
        read.filtered = True  # The server corrects this when the scan has run.
        return read

    def _scan(
        self,
        first_from: Callable[[str], tuple[str, Row] | None],
        after: str,
        limit: int | None,
        separator: str | None,
    ) -> SlicedWork[list[Any]]:
        items: list[Any] = []
        prefix, cut_at = to_byte_key(self._prefix), to_byte_key(separator or "")
        start, steps, authz = max(prefix, after), 0, self._authz
        while (limit is None or len(items) <= limit) and (first := first_from(start)):
            name, row = first
            if not name.startswith(prefix):
                break
            start = name + "\0"
            if name.startswith(HIDDEN_PREFIX):
                start = prefix_end(HIDDEN_PREFIX) or _AFTER_ALL
                continue
            key, item = from_byte_key(name), name
            if cut_at and (cut := name.find(cut_at, len(prefix))) >= 0:
                item = name[: cut + len(cut_at)]
            is_readable = authz.allows_all or authz.key_read(key)
            if is_readable and item > after:
                items.append(row if separator is None else from_byte_key(item))
                after = item
            self.removed_any = self.removed_any or not is_readable
            if not is_readable:
                start = max(start, to_byte_key(authz.end_of_key_rule(key)))
            if cut_at and item <= after and item.endswith(cut_at, len(prefix)):
                # One readable key shows a prefix. The others matter only for
                # ``removed_any``, which can change only where another rule begins.
                end = prefix_end(item) or _AFTER_ALL
                if not (authz.allows_all or self.removed_any):
                    end = min(end, to_byte_key(authz.end_of_key_rule(key)))
                start = max(start, end)
            steps += 1
            if not steps % _STEPS_PER_SLICE:
                yield
        return items
