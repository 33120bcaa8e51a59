"""A buffer for the permissions that requests used, until they are recorded.

Appending a name to a list is several times as fast as updating a token's record. The
recorder later sorts the names, and updates a record once for each run of equal names.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from pyconsul.acl.authorizer import Authorizer, Trace
from pyconsul_support.limits import Limit
from pyconsul_support.redaction import SecretStr, hide_secrets

PENDING_NAMES_MAX = Limit(200_000, "advice_pending_names")
"""Names that wait to be recorded for least-privilege advice; further names are
discarded, and the token's advice gets a warning.
"""
PENDING_CHARS_MAX = Limit(32_000_000, "advice_pending_chars")
"""Characters in the names that wait to be recorded for least-privilege advice; further
names are discarded, and the token's advice gets a warning.

Clients choose the length of names. The limit allows 160 characters for each of
`advice_pending_names`.
"""
_BATCH: Final = 256
"""The number of names that are recorded without returning to the event loop."""

Names = dict[Authorizer, dict[str, Trace]]
"""Resource names by authorizer, token secret and permission.

Three nested lookups are faster than building and hashing a tuple.
"""


@hide_secrets
class Batch(NamedTuple):
    """The names on which a token needed the permission ``kind``, one per request.

    ``kind`` can be followed by further permissions, as in a ``Need``.
    ``was_denied`` means that at least one ACL check failed in each of the requests.
    """

    token: SecretStr
    authz: Authorizer
    kind: str
    was_denied: bool
    names: list[str]


class PendingUses:
    """Holds the uses that have not been recorded yet.

    Performance-critical code appends directly to the lists in ``allowed``.
    """

    def __init__(self) -> None:
        self.allowed: Names = {}
        self.denied: Names = {}
        self._taken: deque[Batch] = deque()

    def trace(self, token: str, authz: Authorizer) -> Trace:
        """Return a value for ``authz.trace`` that buffers checks as uses by ``token``.

        It is valid only until control returns to the event loop.
        """
        try:
            return self.allowed[authz][token]
        except KeyError:
            return self.allowed.setdefault(authz, {}).setdefault(token, {})

    def has(self, token: str, authz: Authorizer, kind: str, name: str) -> bool:
        """Return whether an allowed request with this use waits to be recorded."""
        return name in self.allowed.get(authz, {}).get(token, {}).get(kind, ()) or any(
            batch[:4] == (token, authz, kind, False) and name in batch.names
            for batch in self._taken
        )

    def drain(self, on_discard: Callable[[str, int], None]) -> Iterator[Batch]:
        """Remove the buffered uses, and yield them in small batches.

        Requests can add uses between two batches, and several iterators can run at the
        same time. ``on_discard`` receives a token and the number of its names that
        exceed the limit.
        """
        taken = self._taken
        size = sum(len(one.names) for one in taken)
        chars = sum(sum(map(len, batch.names)) for batch in taken)
        for batch in (*_empty(self.allowed, False), *_empty(self.denied, True)):
            size += len(batch.names)
            added = sum(map(len, batch.names))
            if PENDING_NAMES_MAX.is_below(size) or PENDING_CHARS_MAX.is_below(
                chars + added
            ):
                size -= len(batch.names)
                on_discard(batch.token, len(batch.names))
            else:
                chars += added
                taken.append(batch)
        while taken:
            names = taken[0].names
            if len(names) <= _BATCH:
                yield taken.popleft()
            else:
                batch = taken[0]._replace(names=names[:_BATCH])
                del names[:_BATCH]
                yield batch


def _empty(names: Names, was_denied: bool) -> Iterator[Batch]:
    """Move the content of each list into a batch, and forget the idle tokens.

    The lists are reused, because the garbage collector would traverse new ones.
    """
    for authz, tokens in list(names.items()):
        for token, kinds in list(tokens.items()):
            if not any(kinds.values()):
                del tokens[token]
            for kind, uses in kinds.items():
                if uses:
                    yield Batch(token, authz, kind, was_denied, uses.copy())
                    uses.clear()
        if not tokens:
            del names[authz]
