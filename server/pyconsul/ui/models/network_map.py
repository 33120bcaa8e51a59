"""Network tomography as a picture: nodes on the two axes in which they differ most.

Coordinates have eight dimensions, of which a screen shows two. So lengths in the
picture are nearly, not exactly, the round trips; tables beside it have the numbers.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import mul
from statistics import fmean, median
from typing import TypeVar

from pyconsul.types.coordinates import Coord, Coordinate, round_trip

WIDTH, HEIGHT = 592, 420
DOTS = 400
"""Nodes that are drawn; those in trouble first."""

_MARGIN = 44
_GROUPS = ("zone", "az", "availability-zone", "availability_zone", "rack", "region")
_STEPS = (1, 2, 5)

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Dot:
    """A node in the picture."""

    name: str
    state: str
    x: int
    y: int


@dataclass(frozen=True, slots=True)
class Label:
    """The name of a group of nodes, and how far from the middle it is."""

    name: str
    away: float
    x: int
    y: int


@dataclass(frozen=True, slots=True)
class NetworkMap:
    """The picture; ``step`` is what a ring stands for, in seconds."""

    dots: Sequence[Dot]
    labels: Sequence[Label]
    rings: Sequence[int]
    x: int
    y: int
    step: float


def places(found: Iterable[Coordinate]) -> dict[str, Coord]:
    """Return the coordinate of each node, of the default segment if it has several."""
    known: dict[str, Coord] = {}
    for one in found:
        if one.coord is not None and (not one.segment or one.node not in known):
            known[one.node] = one.coord
    return known


def atlas(
    coordinates: Mapping[str, Coord],
    states: Mapping[str, str],
    metas: Mapping[str, Mapping[str, str] | None],
    middle: str = "",
) -> NetworkMap | None:
    """Draw nodes around ``middle``, or around the largest group; ``None`` for one.

    The last picture is kept: a page is made anew for each check that changes, few of
    which move a node or change its state.
    """
    global _last
    given = coordinates, states, metas, middle
    last = _last
    if last is None or last[0] != given:
        last = _last = given, _drawn(coordinates, states, metas, middle)
    return last[1]


_Given = tuple[
    Mapping[str, Coord], Mapping[str, str], Mapping[str, Mapping[str, str] | None], str
]
_last: tuple[_Given, NetworkMap | None] | None = None


def _drawn(
    coordinates: Mapping[str, Coord],
    states: Mapping[str, str],
    metas: Mapping[str, Mapping[str, str] | None],
    middle: str,
) -> NetworkMap | None:
    coordinates = {name: at for name, at in coordinates.items() if name in states}
    if len(coordinates) < 2:
        return None
    groups = _grouped(coordinates, metas)
    if middle not in coordinates:
        largest = max(groups.values(), key=len)
        middle = _inmost(largest, coordinates)
    start = coordinates[middle]
    flat = _flatten({name: coordinates[name].vec for name in coordinates}, start.vec)
    # Everything fits, with the middle where it leaves the most room.
    xs, ys = [at[0] for at in flat.values()], [at[1] for at in flat.values()]
    wide, high = max(max(xs) - min(xs), 1e-9), max(max(ys) - min(ys), 1e-9)
    scale = min((WIDTH - 2 * _MARGIN) / wide, (HEIGHT - 2 * _MARGIN) / high)
    left = (WIDTH - wide * scale) / 2 - min(xs) * scale
    top = (HEIGHT - high * scale) / 2 - min(ys) * scale

    def at(name: str) -> tuple[int, int]:
        x, y = flat[name]
        return round(left + x * scale), round(top + y * scale)

    names = sorted(coordinates, key=lambda name: states[name] == "passing")[:DOTS]
    dots = [Dot(name, states[name], *at(name)) for name in reversed(names)]
    step = _step(150 / scale)
    farthest = max(math.hypot(*place) for place in flat.values())
    rings = [round(step * scale * n) for n in range(1, int(farthest / step) + 2)][:12]
    labels: list[Label] = []
    if len(groups) > 1:
        for name, members in sorted(groups.items()):
            away = median(round_trip(start, coordinates[one]) for one in members)
            spots = [at(one) for one in members]
            x = round(fmean(spot[0] for spot in spots))
            highest = min(spot[1] for spot in spots) - 14
            lowest = max(spot[1] for spot in spots) + 24
            label = Label(name, 0.0 if middle in members else away, x, highest)
            labels.append(_apart(labels, dots, label, lowest))
    return NetworkMap(dots, labels, rings, round(left), round(top), step)


def _grouped(
    coordinates: Mapping[str, Coord], metas: Mapping[str, Mapping[str, str] | None]
) -> dict[str, list[str]]:
    """Return the nodes by the first usual word that tells some of them apart."""
    for key in _GROUPS:
        groups: dict[str, list[str]] = {}
        for name in coordinates:
            value = (metas.get(name) or {}).get(key)
            if value:
                groups.setdefault(value, []).append(name)
        if 2 <= len(groups) <= 12:
            return groups
    return {"": list(coordinates)}


def _inmost(names: Sequence[str], coordinates: Mapping[str, Coord]) -> str:
    """Return the node nearest to the middle of some."""
    some = names[:DOTS]
    middle = [
        fmean(axis) for axis in zip(*(coordinates[n].vec for n in some), strict=True)
    ]
    return min(some, key=lambda name: math.dist(coordinates[name].vec, middle))


def _flatten(
    vectors: Mapping[str, Sequence[float]], origin: Sequence[float]
) -> dict[str, tuple[float, float]]:
    """Return vectors on the two directions in which they differ most."""
    sample = list(vectors.values())[:DOTS]
    means = [fmean(axis) for axis in zip(*sample, strict=True)]
    around = [[a - b for a, b in zip(one, means, strict=True)] for one in sample]
    first = _direction(around, ())
    second = _direction(around, first)
    if sum(first) < 0:
        first = [-part for part in first]
    if sum(second) < 0:
        second = [-part for part in second]
    x, y = sum(map(mul, origin, first)), sum(map(mul, origin, second))
    return {
        name: (sum(map(mul, one, first)) - x, sum(map(mul, one, second)) - y)
        for name, one in vectors.items()
    }


def _direction(rows: list[list[float]], without: Sequence[float]) -> list[float]:
    """Return the direction in which rows differ most, by power iteration."""
    size = len(rows[0])
    columns = list(zip(*rows, strict=True))
    spread = [[sum(map(mul, one, other)) for other in columns] for one in columns]
    found = [1.0 / (1 + place) for place in range(size)]
    for _ in range(60):
        if without:
            along = sum(map(mul, found, without))
            found = [a - along * b for a, b in zip(found, without, strict=True)]
        length = math.hypot(*found)
        if length < 1e-15:
            break
        found = [part / length for part in found]
        found = [sum(map(mul, row, found)) for row in spread]
    length = math.hypot(*found) or 1.0
    return [part / length for part in found]


def _step(wanted: float) -> float:
    """Return a round number of seconds near ``wanted``, for the rings."""
    power = 10.0 ** math.floor(math.log10(max(wanted, 1e-6)))
    return max((n * power for n in _STEPS if n * power <= wanted), default=power)


def _apart(others: list[Label], dots: Sequence[Dot], label: Label, below: int) -> Label:
    """Return a label above its group, or below it where something else is."""
    # Phones draw letters of about 14 units; the round trip stands behind the name.
    half = 7 * (len(label.name) + (7 if label.away else 0))
    x = min(max(label.x, half), max(WIDTH - half, half))

    def is_free(y: int) -> bool:
        near = (abs(one.x - x) < 120 and abs(one.y - y) < 18 for one in others)
        under = (abs(one.x - x) < half and -15 < one.y - y < 8 for one in dots)
        return 12 < y < HEIGHT - 4 and not any(near) and not any(under)

    steps = range(0, 73, 18)
    places = [y for step in steps for y in (label.y - step, below + step)]
    y = next((place for place in places if is_free(place)), max(label.y, 14))
    return Label(label.name, label.away, x, y)
