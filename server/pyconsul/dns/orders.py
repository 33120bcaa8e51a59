"""The record orders of a cached response.

Most clients use the first record, so every cache hit draws it again, as a full shuffle
would. Encoding a response costs several times as much as the rest of a hit, so the
response is assembled from bytes that were encoded earlier.

Without weights, the orders are the rotations of one shuffle, so that each record also
survives truncation equally often. With weights, the records after the first are drawn
again after every ``HITS_PER_DRAW`` hits.
"""

from __future__ import annotations

from random import Random

from msgspec.structs import replace

from pyconsul.dns import codec
from pyconsul.dns.codec import Answer, Packing, Query

HITS_PER_DRAW = 32
_ID_BYTES, _HEADER_BYTES, _RECORD_HEADER_BYTES = 2, 12, 10
_ANSWER_COUNT = slice(4, 6)
_BYTES_OVERHEAD = 50


class AddressOrders:
    """Responses that consist of addresses of one type, whose records have one size."""

    def __init__(
        self, query: Query, answer: Answer, encoded: bytes, random: Random
    ) -> None:
        self._random, self._weights = random, answer.weights
        self._addresses = [r.data for r in answer.answers if isinstance(r.data, bytes)]
        self._count = int.from_bytes(encoded[_ANSWER_COUNT])
        start = _HEADER_BYTES - _ID_BYTES + len(query.question)
        is_pointer = encoded[start] >= 0xC0
        name_bytes = 2 if is_pointer else len(query.question) - 4
        self._prefix = encoded[start : start + name_bytes + _RECORD_HEADER_BYTES]
        end = start + self._count * (len(self._prefix) + len(self._addresses[0]))
        self._head, self._tail = encoded[:start], encoded[end:]
        self._total = len(self._addresses)
        if self._weights is None:
            random.shuffle(self._addresses)
            self._addresses += self._addresses[: self._count]
        self._others: list[bytes] = []
        self._hits = 0
        self.size = len(encoded) + 8 * len(self._addresses)

    def next(self) -> bytes:
        """Return a response without its message ID."""
        addresses, weights, random = self._addresses, self._weights, self._random
        if weights is None:
            at = int(random.random() * self._total)
            parts = [self._head, *addresses[at : at + self._count]]
        else:
            if not self._hits % HITS_PER_DRAW:
                self._others = [addresses[n] for n in weights.draw(random, self._count)]
            self._hits += 1
            # Removing one record from a fair order leaves a fair order of the others.
            first = addresses[weights.first(random)]
            parts = [self._head, first, *self._others]
            del parts[parts.index(first, 2) if first in self._others else -1]
        return self._prefix.join(parts) + self._tail


class EncodedOrders:
    """Any other responses: one is kept for each record that has come first."""

    def __init__(
        self,
        query: Query,
        answer: Answer,
        encoded: bytes,
        random: Random,
        packing: Packing,
    ) -> None:
        self._query, self._random, self._packing = query, random, packing
        if answer.weights is None:
            shuffled = random.sample(answer.answers, len(answer.answers))
            answer = replace(answer, answers=shuffled)
        self._answer = answer
        self._encoded = [b""] * len(answer.answers)
        self._hits = 0
        self.size = (len(encoded) + _BYTES_OVERHEAD) * len(answer.answers)

    def next(self) -> bytes:
        """Return a response without its message ID."""
        encoded, weights = self._encoded, self._answer.weights
        if weights is None:
            first = int(self._random.random() * len(encoded))
        else:
            first = weights.first(self._random)
            self._hits += 1
            if not self._hits % HITS_PER_DRAW:
                encoded[first] = b""
        if not encoded[first]:
            encoded[first] = self._encode(first)
        return encoded[first]

    def _encode(self, first: int) -> bytes:
        answer, count = self._answer, len(self._encoded)
        most = min(count, codec.records_needed(self._query, tcp=False))
        if answer.weights is None:
            order = [(first + step) % count for step in range(most)]
        else:
            order = dict.fromkeys([first, *answer.weights.draw(self._random, most)])
        answer = replace(answer, answers=[answer.answers[n] for n in order])
        packed = codec.pack(self._query, answer, self._packing, None, tcp=False)
        return packed[_ID_BYTES:]


Orders = AddressOrders | EncodedOrders


def orders_of(
    query: Query, answer: Answer, encoded: bytes, random: Random, packing: Packing
) -> Orders | None:
    """Return the orders of a response, or ``None`` if it has only one.

    ``encoded`` is the response in any order, without its message ID.
    """
    if not answer.is_shuffled:
        return None
    kinds = {(record.name, record.type, record.ttl) for record in answer.answers}
    name, kind, _ = kinds.pop()
    is_uniform = not kinds and name is None and kind in (codec.A, codec.AAAA)
    if is_uniform and any(encoded[_ANSWER_COUNT]):
        return AddressOrders(query, answer, encoded, random)
    return EncodedOrders(query, answer, encoded, random, packing)
