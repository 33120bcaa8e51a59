"""The UI's network map, which draws the nodes' network coordinates in two dimensions.

A node's distance from the centre is its estimated round-trip time, as in the tables
next to the map. Its direction comes from the two principal components of the
coordinates, so the distances between other nodes are only approximate.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import mul
from statistics import fmean, median

from pyconsul.types.coordinates import Coord, Coordinate, estimate_rtt
from pyconsul.ui.filters import rank

WIDTH, HEIGHT = 592, 420
MAX_DOTS = 400
"""Maximum number of nodes drawn on the map. Unhealthy nodes are selected first."""

_MARGIN = 44
_GROUPS = ("zone", "az", "availability-zone", "availability_zone", "rack", "region")
_STEPS = (1, 2, 5)


@dataclass(frozen=True, slots=True)
class Dot:
    """A node's position and health state on the map."""

    name: str
    state: str
    x: int
    y: int


@dataclass(frozen=True, slots=True)
class Label:
    """The map label of a group of nodes, such as a zone or rack.

    ``away`` is the group's median RTT from the node at the centre, in seconds.
    """

    name: str
    away: float
    x: int
    y: int


@dataclass(frozen=True, slots=True)
class NetworkMap:
    """A two-dimensional map of nodes by RTT, ready to draw.

    Concentric rings mark the RTT from the centre node. ``step`` is the RTT between
    adjacent rings in seconds.
    """

    dots: Sequence[Dot]
    labels: Sequence[Label]
    rings: Sequence[int]
    x: int
    y: int
    step: float


def coordinates_by_node(found: Iterable[Coordinate]) -> dict[str, Coord]:
    """Return each node's network coordinate, preferring the default segment."""
    known: dict[str, Coord] = {}
    for entry in found:
        if entry.coord is not None and (not entry.segment or entry.node not in known):
            known[entry.node] = entry.coord
    return known


def build_network_map(
    coordinates: Mapping[str, Coord],
    states: Mapping[str, str],
    metas: Mapping[str, Mapping[str, str] | None],
    middle: str = "",
) -> NetworkMap | None:
    """Build the UI's map of nodes by round-trip time, centred on the node named
    ``middle``.

    ``coordinates``, ``states`` and ``metas`` map each node name to its network
    coordinate, health state and metadata. If ``middle`` has no coordinate, the map is
    centred on the largest group of nodes, such as a zone. Return ``None`` for fewer
    than two nodes.

    The most recent map is cached, because pages are rendered again whenever a health
    check changes, which rarely affects the map.
    """
    global _last
    given = coordinates, states, metas, middle
    last = _last
    if last is None or last[0] != given:
        last = _last = given, _build_map(coordinates, states, metas, middle)
    return last[1]


_MapInputs = tuple[
    Mapping[str, Coord], Mapping[str, str], Mapping[str, Mapping[str, str] | None], str
]
_last: tuple[_MapInputs, NetworkMap | None] | None = None


def _build_map(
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
        middle = _most_central(largest, coordinates)
    start = coordinates[middle]
    flat = _project({name: coordinates[name].vec for name in coordinates}, start.vec)
    # The projection omits six dimensions, the heights and the adjustments.
    for name, (across, down) in flat.items():
        rtt = 0.0 if name == middle else estimate_rtt(start, coordinates[name])
        angle = math.atan2(down, across)
        flat[name] = rtt * math.cos(angle), rtt * math.sin(angle)
    # Scale and centre the bounding box to fill the drawing area.
    xs, ys = [at[0] for at in flat.values()], [at[1] for at in flat.values()]
    wide, high = max(max(xs) - min(xs), 1e-9), max(max(ys) - min(ys), 1e-9)
    scale = min((WIDTH - 2 * _MARGIN) / wide, (HEIGHT - 2 * _MARGIN) / high)
    left = (WIDTH - wide * scale) / 2 - min(xs) * scale
    top = (HEIGHT - high * scale) / 2 - min(ys) * scale

    def at(name: str) -> tuple[int, int]:
        x, y = flat[name]
        return round(left + x * scale), round(top + y * scale)

    names = sorted(coordinates, key=lambda name: rank(states[name]))[:MAX_DOTS]
    dots = [Dot(name, states[name], *at(name)) for name in reversed(names)]
    step = _step(150 / scale)
    farthest = max(math.hypot(*place) for place in flat.values())
    rings = [round(step * scale * n) for n in range(1, int(farthest / step) + 2)][:12]
    labels: list[Label] = []
    if len(groups) > 1:
        for name, members in sorted(groups.items()):
            away = median(
                estimate_rtt(start, coordinates[member]) for member in members
            )
            spots = [at(member) for member in members]
            x = round(fmean(spot[0] for spot in spots))
            highest = min(spot[1] for spot in spots) - 14
            lowest = max(spot[1] for spot in spots) + 24
            label = Label(name, 0.0 if middle in members else away, x, highest)
            labels.append(_place_label(labels, dots, label, lowest))
    return NetworkMap(dots, labels, rings, round(left), round(top), step)


def _grouped(
    coordinates: Mapping[str, Coord], metas: Mapping[str, Mapping[str, str] | None]
) -> dict[str, list[str]]:
    """Group node names by a node metadata key that gives a location, such as ``zone``.

    The first key in ``_GROUPS`` that produces 2 to 12 groups is used. If there is no
    such key, all nodes form one group.
    """
    for key in _GROUPS:
        groups: dict[str, list[str]] = {}
        for name in coordinates:
            value = (metas.get(name) or {}).get(key)
            if value:
                groups.setdefault(value, []).append(name)
        if 2 <= len(groups) <= 12:
            return groups
    return {"": list(coordinates)}


def _most_central(names: Sequence[str], coordinates: Mapping[str, Coord]) -> str:
    """Return the node that is closest to the centroid of the given nodes."""
    some = names[:MAX_DOTS]
    middle = [
        fmean(axis) for axis in zip(*(coordinates[n].vec for n in some), strict=True)
    ]
    return min(some, key=lambda name: math.dist(coordinates[name].vec, middle))


def _project(
    vectors: Mapping[str, Sequence[float]], origin: Sequence[float]
) -> dict[str, tuple[float, float]]:
    """Project vectors onto their two principal components, relative to ``origin``."""
    sample = list(vectors.values())[:MAX_DOTS]
    means = [fmean(axis) for axis in zip(*sample, strict=True)]
    around = [[a - b for a, b in zip(vector, means, strict=True)] for vector in sample]
    first = _principal_component(around, ())
    second = _principal_component(around, first)
    if sum(first) < 0:
        first = [-part for part in first]
    if sum(second) < 0:
        second = [-part for part in second]
    x, y = (
        sum(map(mul, origin, first, strict=False)),
        sum(map(mul, origin, second, strict=False)),
    )
    return {
        name: (
            sum(map(mul, vector, first, strict=False)) - x,
            sum(map(mul, vector, second, strict=False)) - y,
        )
        for name, vector in vectors.items()
    }


def _principal_component(
    rows: list[list[float]], without: Sequence[float]
) -> list[float]:
    """Return the direction in which the points ``rows`` vary most, as a unit vector.

    If the vector ``without`` is not empty, only directions orthogonal to it are
    considered. The result is computed by power iteration.
    """
    size = len(rows[0])
    columns = list(zip(*rows, strict=True))
    spread = [
        [sum(map(mul, column, other, strict=False)) for other in columns]
        for column in columns
    ]
    axis = [1.0 / (1 + place) for place in range(size)]
    for _ in range(60):
        if without:
            along = sum(map(mul, axis, without, strict=False))
            axis = [a - along * b for a, b in zip(axis, without, strict=True)]
        length = math.hypot(*axis)
        if length < 1e-15:
            break
        axis = [part / length for part in axis]
        axis = [sum(map(mul, row, axis, strict=False)) for row in spread]
    length = math.hypot(*axis) or 1.0
    return [part / length for part in axis]


def _step(wanted: float) -> float:
    """Round the RTT between the map's rings down to 1, 2 or 5 times a power of ten."""
    power = 10.0 ** math.floor(math.log10(max(wanted, 1e-6)))
    return max((n * power for n in _STEPS if n * power <= wanted), default=power)


def _place_label(
    others: list[Label], dots: Sequence[Dot], label: Label, below: int
) -> Label:
    """Return ``label`` moved to a free position above or below its group of nodes on
    the map.

    The position avoids the node markers in ``dots`` and the labels in ``others``.
    ``below`` is the first y coordinate to try underneath the group.
    """
    # On phones a character is about 14 units wide. The RTT follows the name.
    half = 7 * (len(label.name) + (7 if label.away else 0))
    x = min(max(label.x, half), max(WIDTH - half, half))

    def is_free(y: int) -> bool:
        near = (abs(other.x - x) < 120 and abs(other.y - y) < 18 for other in others)
        under = (abs(dot.x - x) < half and -15 < dot.y - y < 8 for dot in dots)
        return 12 < y < HEIGHT - 4 and not any(near) and not any(under)

    steps = range(0, 73, 18)
    places = [y for step in steps for y in (label.y - step, below + step)]
    y = next((place for place in places if is_free(place)), max(label.y, 14))
    return Label(label.name, label.away, x, y)
