"""The interface through which the packages below ``agent`` record metrics.

The agent's registry implements it. ``agent/metrics/catalog.py`` declares the names.
"""

from __future__ import annotations

from typing import Protocol

Labels = tuple[tuple[str, str], ...]


class Meter(Protocol):
    """One counter or sampled metric. Durations are in milliseconds."""

    def add(self, value: float = 1.0) -> None:
        """Add a counter increment or a sample value."""
        ...


class _Unrecorded:
    def add(self, value: float = 1.0) -> None:
        pass


UNRECORDED: Meter = _Unrecorded()


class Meters:
    """A source of metrics by name. This base class discards all measurements."""

    def counter(self, name: str, labels: Labels = ()) -> Meter:
        """Return the counter with this name and labels."""
        return UNRECORDED

    def samples(self, name: str, labels: Labels = ()) -> Meter:
        """Return the sample series with this name and labels."""
        return UNRECORDED


NO_METERS = Meters()


class LabelledMeters(Meters):
    """Adds the same labels to all metrics of a component."""

    def __init__(self, inner: Meters, labels: Labels) -> None:
        self._inner = inner
        self._labels = labels

    def counter(self, name: str, labels: Labels = ()) -> Meter:
        """Return the counter with this name and both sets of labels."""
        return self._inner.counter(name, self._labels + labels)

    def samples(self, name: str, labels: Labels = ()) -> Meter:
        """Return the sample series with this name and both sets of labels."""
        return self._inner.samples(name, self._labels + labels)
