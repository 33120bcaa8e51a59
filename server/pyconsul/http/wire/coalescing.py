"""Equal reads that wait for another server share its answer, as bytes.

Requests of equal bytes that arrive while one of them waits are not even read:
they wait for the *next* round, in which the first of them asks for all. That
round begins after each of them came, so none misses a write acknowledged
before it. No sockets here.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop

from pyconsul.http.routing import Request, Response
from pyconsul.http.wire.blocking_coalescing import CoalescedBlockingRead, Subscriber

SLOW_S = 0.05
"""Nobody waits longer for the next round: then each asks for itself."""

_PATHS = ("/v1/kv/", "/v1/catalog/", "/v1/health/")
_NOT_SHARED = ("index", "near", "cached")


class CoalescedRead:
    """One read under way, who shares its answer, and who came later."""

    __slots__ = ("_flights", "began", "key", "next", "now")

    def __init__(self, flights: RequestCoalescer, key: bytes, began: float) -> None:
        self._flights = flights
        self.key = key
        self.began = began
        self.now: list[Subscriber] = []
        self.next: list[Subscriber] = []

    def enroll(self, subscriber: Subscriber) -> bool:
        """Let a request wait for the next round."""
        subscriber.subscribed_to = self
        self.next.append(subscriber)
        return True

    def leave(self, subscriber: Subscriber) -> float:
        """Forget a request; it has all the time it wants."""
        subscriber.subscribed_to = None
        return 0.0

    def complete(self, request: Request, answer: bytes | Response) -> None:
        """Begin the next round; give the answer to all who share it.

        It is bytes, or a response that each takes as a stream.
        """
        self._flights.remove(self)
        subscribers = [
            subscriber for subscriber in self.now if subscriber.subscribed_to is self
        ]
        later, self.now, self.next = self.next, [], []
        for subscriber in subscribers:
            subscriber.subscribed_to = None
        # First the round: while others answer it, these are written.
        self._round(later)
        for subscriber in subscribers:
            subscriber.on_response(request, answer)

    def lost(self) -> None:
        """Whoever asked has gone: another asks."""
        self._flights.remove(self)
        subscribers = [*self.now, *self.next]
        self.now, self.next = [], []
        self._round(subscribers)

    def release(self) -> None:
        """Let those of the next round ask by themselves."""
        self._flights.remove(self)
        later, self.next = self.next, []
        for subscriber in later:
            self._ask(subscriber)

    def _round(self, subscribers: list[Subscriber]) -> None:
        waiting = [
            subscriber for subscriber in subscribers if subscriber.subscribed_to is self
        ]
        if not waiting:
            return
        self._ask(waiting[0])
        flight = self._flights.get(self.key)
        for subscriber in waiting[1:]:
            if isinstance(flight, CoalescedRead):
                subscriber.subscribed_to = flight
                flight.now.append(subscriber)
            else:
                self._ask(subscriber)  # it could be answered at once

    def _ask(self, subscriber: Subscriber) -> None:
        if subscriber.subscribed_to is self:
            subscriber.subscribed_to = None
            subscriber.ask(self.key)


class RequestCoalescer:
    """Reads under way by the bytes of their requests.

    ``len()`` is how many there are that do not block.
    """

    def __init__(self) -> None:
        self._by_key: dict[bytes, CoalescedRead | CoalescedBlockingRead] = {}
        self._short: dict[bytes, CoalescedRead] = {}
        self.get = self._by_key.get
        """Return the flight of a request's bytes."""

    def __len__(self) -> int:
        return len(self._short)

    @property
    def subscribers(self) -> int:
        """How many requests wait for a change along with another."""
        waits = (
            one
            for one in self._by_key.values()
            if isinstance(one, CoalescedBlockingRead)
        )
        return sum(len(one.subscribers) for one in waits)

    def begin_wait(
        self, key: bytes, request: Request, loop: AbstractEventLoop
    ) -> CoalescedBlockingRead | None:
        """Note a blocking read; ``None`` if another one asks for its riders."""
        found = self._by_key.get(key)
        if found is None:
            if request.left_s:
                return None  # it ends too soon for others
            found = self._by_key[key] = CoalescedBlockingRead(self, key, loop)
        elif isinstance(found, CoalescedRead) or not found.is_vacant:
            return None
        found.take(request)
        return found

    def release_waits(self) -> None:
        """Have each blocking read ask for itself: what they rely on has changed."""
        for flight in list(self._by_key.values()):
            if isinstance(flight, CoalescedBlockingRead):
                flight.release()

    def begin(self, key: bytes, request: Request, now: float) -> CoalescedRead | None:
        """Note a read that has to wait; ``None`` if it is not to be shared."""
        if key in self._by_key or not request.path.startswith(_PATHS):
            return None
        query = request.query
        if query and any(name in query for name in _NOT_SHARED):
            return None
        flight = self._by_key[key] = self._short[key] = CoalescedRead(self, key, now)
        return flight

    def remove(self, flight: CoalescedRead | CoalescedBlockingRead) -> None:
        """Let nobody join any more."""
        if self._by_key.get(flight.key) is flight:
            del self._by_key[flight.key]
            self._short.pop(flight.key, None)

    def release_slow(self, now: float) -> None:
        """End the sharing of reads that take long."""
        for flight in list(self._short.values()):
            if now - flight.began >= SLOW_S:
                flight.release()
