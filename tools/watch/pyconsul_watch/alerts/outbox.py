"""Decide what to send to one receiver, and when, without I/O."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping

import msgspec
from msgspec.structs import replace

from pyconsul_client.backoff import Backoff
from pyconsul_support.limits import Limit

from .core import KINDS, RESOLVED, Alert, worst

MESSAGE_ALERTS = Limit(100, "alerts_per_message")
"""Alerts in one message of `watch alerts`; further messages carry the rest."""
RETRY_MAX_S = 30.0
_SAVED = "sender/saved"
"""The entry with the time of the write. Earlier releases skip its unknown kind."""
_VIEW_LAG_S = 1.0
"""How much later than the sender another process can see a change."""


class Record(msgspec.Struct, frozen=True, array_like=True):
    """What one receiver has of one alert.

    It is stored as a short array, so that thousands fit into one KV entry. The first
    format had only ``status`` and ``fingerprint``.
    """

    status: str = ""
    fingerprint: str = ""
    since: int = 0
    unsent: str = ""
    """A status that must be sent, and that the receiver might already have."""


Records = dict[str, Record]
"""The stored form of an outbox, by alert ID."""


def decode_records(data: bytes) -> Records:
    """Decode a stored outbox; raise ``msgspec.MsgspecError`` if it is invalid."""
    records = msgspec.json.decode(data, type=Records)
    return {id: r for id, r in records.items() if id.partition("/")[0] in KINDS}


def encode_records(records: Records, wall: float) -> bytes:
    """Return the stored form of an outbox at the Unix time ``wall``."""
    return msgspec.json.encode(records | {_SAVED: Record(since=int(wall))})


def missed_records(data: bytes, ended: Iterable[tuple[Alert, float]]) -> Records:
    """Return a record for each of ``Tracker.ended`` that a stored outbox missed.

    A sender writes its outbox at each alert and each recovery. It has therefore missed
    a failure that is not listed and that lasted beyond the last write. It also writes
    the outbox when it is elected, so a missing one was deleted and proves nothing.
    """
    records = msgspec.json.decode(data or b"{}", type=Records)
    if _SAVED not in records:
        return {}
    saved_at = records[_SAVED].since
    return {
        alert.id: replace(record, since=alert.since, unsent=alert.status)
        for alert, failed_at in ended
        for record in (records.get(alert.id, Record(unsent=RESOLVED)),)
        if record.unsent == RESOLVED and int(failed_at) > saved_at + _VIEW_LAG_S
    }


class Outbox:
    """Tracks what one receiver has got, and schedules its next message.

    It holds one record for each subject, not a queue. A receiver that was down gets the
    worst status that it missed, and then the current one.

    Store ``records`` between ``due`` and the delivery. A sender that is killed during a
    delivery then makes its successor repeat the message instead of losing it.
    """

    def __init__(
        self, records: Records, group_wait: float, repeat: float = math.inf
    ) -> None:
        """Changes are collected for ``group_wait`` seconds.

        Unchanged alerts are sent again every ``repeat`` seconds.
        """
        self.records = records
        self._group_wait = group_wait
        self._repeat = repeat
        self._send_at = math.inf
        self._repeat_at = -math.inf if repeat < math.inf else math.inf
        self._repeats: set[str] = set()
        self._is_new = True
        self._backoff = Backoff(1.0, RETRY_MAX_S)

    @property
    def unsent(self) -> int:
        """The number of alerts that are waiting for delivery."""
        return sum(bool(record.unsent) for record in self.records.values())

    def due(
        self,
        alerts: Mapping[str, Alert],
        recovery: Callable[[str], Alert | None],
        now: float,
    ) -> list[Alert]:
        """Return the next message, if any; then call ``delivered`` or ``failed``.

        ``alerts`` are the firing alerts. ``recovery`` returns the recovery of any other
        subject, or ``None`` while that subject is undecided.
        """
        if now >= self._repeat_at:
            self._is_new = self._repeat_at == -math.inf
            self._repeat_at, self._repeats = now + self._repeat, set(self.records)
        changed = [
            alert
            for id in dict.fromkeys((*alerts, *self.records))
            if (alert := self._next(id, alerts.get(id) or recovery(id)))
        ]
        if not changed:
            self._send_at = math.inf
        elif self._send_at == math.inf:
            self._send_at = now + self._group_wait
        if now < self._send_at:
            return []
        if not MESSAGE_ALERTS.is_below(len(changed)):
            self._send_at = math.inf
        return [
            replace(alert, previous_status=record.status, since=record.since)
            for alert in changed[:MESSAGE_ALERTS]
            for record in (self.records[alert.id],)
        ]

    def _next(self, id: str, current: Alert | None) -> Alert | None:
        """Return what the receiver needs next about a subject, and record that."""
        record = self.records.get(id) or Record()
        missed = "" if record.unsent == RESOLVED else record.unsent
        if current is None or current.status == RESOLVED:
            if missed:
                return _without_details(id, missed, "was")
            if current is not None:
                self.records[id] = replace(record, unsent=RESOLVED)
            elif id in self._repeats and not (self._is_new or record.unsent):
                # Alertmanager would let the alert expire. A new sender first waits one
                # period, in which it usually learns the details.
                return _without_details(id, record.status, "is")
            return current
        unsent = record.unsent
        if unsent or record.status != current.status:
            unsent = worst((missed, current.status))
        elif record.fingerprint != current.fingerprint:
            unsent = current.status
        since = record.since or current.since
        if (unsent, since) != (record.unsent, record.since):
            self.records[id] = replace(record, unsent=unsent, since=since)
        if unsent and unsent != current.status:
            return _without_details(id, unsent, "was")
        return current if unsent or id in self._repeats else None

    def delivered(self, message: Iterable[Alert]) -> None:
        """Record that the receiver accepted a message."""
        self._backoff.reset()
        for alert in message:
            self._repeats.discard(alert.id)
            if alert.status == RESOLVED:
                del self.records[alert.id]
            elif self.records[alert.id].unsent:
                self.records[alert.id] = Record(
                    alert.status, alert.fingerprint, alert.since
                )

    def failed(self, now: float) -> None:
        """Schedule a retry."""
        self._send_at = now + self._backoff.next_delay()


def _without_details(id: str, status: str, verb: str) -> Alert:
    kind, _, name = id.partition("/")
    summary = f"{kind} {name} {verb} {status}"
    if kind == "cluster":
        summary = f"the cluster {verb} unavailable to {name}"
    return Alert(kind=kind, name=name, status=status, summary=summary)
