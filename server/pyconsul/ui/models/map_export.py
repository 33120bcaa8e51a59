"""Export of the service topology and network map as standalone SVG or as text."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from statistics import fmean
from textwrap import wrap

from pyconsul.ui.models.network_map import HEIGHT, WIDTH, NetworkMap

_ALONE = "without declared calls: "
_LETTER, _ROW, _GAP, _EDGE = 8, 44, 72, 16
_STYLE = """<style>
svg { --ink: #1d1f21; --soft: #595c5e; --rule: #c9c5ba; --card: #fff; --paper: #fbfaf7;
 --critical: #b3261e; --warning: #855400; --passing: #2c6e49; --unknown: #595c5e;
 font: 14px system-ui, sans-serif; background: var(--paper) }
@media (prefers-color-scheme: dark) { svg { --ink: #e9e7e2; --soft: #a9adb0;
 --rule: #454c52; --card: #1c1f23; --paper: #15171a; --critical: #ff9385;
 --warning: #ecb955; --passing: #7cc79a; --unknown: #a9adb0 } }
text { fill: var(--ink) } .soft { fill: var(--soft); font-size: 12px }
rect, .ring { fill: var(--card); stroke: var(--rule) } .ring { fill: none }
path { fill: none; stroke: var(--soft) } path[class] { stroke: none }
path.denied { stroke: var(--critical); stroke-dasharray: 3 3 }
.critical { fill: var(--critical) } .warning { fill: var(--warning) }
.passing { fill: var(--passing) } .unknown, .maintenance { fill: var(--unknown) }
</style>"""
_ICONS = {
    "critical": "M0 0l3 3-3 3 2 2 3-3 3 3 2-2-3-3 3-3-2-2-3 3-3-3z",
    "warning": "M5 -2l6 10h-12z",
    "maintenance": "M1 -1h3v8h-3zm5 0h3v8h-3z",
    "passing": "M5 0a3 3 0 1 0 .01 0z",
    "unknown": "M0 2h10v2h-10z",
}
"""SVG paths of the health state icons, so that colour is never the only cue."""


@dataclass(frozen=True, slots=True)
class ServiceStatus:
    """A service in the topology: its worst health state and a summary text."""

    state: str
    says: str


def _levels(calls: Mapping[str, Sequence[str]], names: Sequence[str]) -> dict[str, int]:
    """Return each service's column number in the topology diagram.

    A service is placed to the right of its callers. One edge of each cycle is ignored,
    because a cycle has no valid order.
    """
    levels = dict.fromkeys(names, 0)
    done: set[str] = set()
    order: list[str] = []
    back: set[tuple[str, str]] = set()
    called = {name for some in calls.values() for name in some}
    for root in sorted(names, key=lambda name: (name in called, name)):
        path, open_now = [(root, iter(calls.get(root, ())))], {root}
        if root in done:
            continue
        while path:
            name, rest = path[-1]
            following = next(rest, None)
            if following is None:
                path.pop()
                open_now.discard(name)
                if name not in done:
                    done.add(name)
                    order.append(name)
            elif following in open_now:
                back.add((name, following))
            elif following not in done:
                open_now.add(following)
                path.append((following, iter(calls.get(following, ()))))
    for name in reversed(order):
        for following in calls.get(name, ()):
            if (name, following) not in back:
                levels[following] = max(levels[following], levels[name] + 1)
    return levels


def services_svg(
    spots: Mapping[str, ServiceStatus],
    calls: Mapping[str, Sequence[str]],
    denied: frozenset[tuple[str, str]] = frozenset(),
) -> str:
    """Return an SVG diagram of the service topology, with callers on the left.

    ``spots`` maps each service name to its health status, and ``calls`` maps it to its
    upstream services. The ``(source, destination)`` pairs in ``denied`` are drawn as
    dotted lines.
    """
    drawn, alone = _partition_connected(spots, calls)
    levels = _levels(calls, drawn)
    columns: list[list[str]] = [[] for _ in range(max(levels.values(), default=0) + 1)]
    for name in drawn:
        columns[levels[name]].append(name)
    callers: dict[str, list[str]] = {name: [] for name in drawn}
    for name, some in calls.items():
        for upstream in some:
            callers[upstream].append(name)
    high = max(map(len, columns)) * _ROW
    at: dict[str, tuple[int, int, int]] = {}
    x = _EDGE
    for column in columns:
        if x > _EDGE:  # sort by the callers' positions so that fewer lines cross
            column.sort(key=lambda name: _mean_y(callers[name], at))
        texts = [text for service in column for text in (service, spots[service].says)]
        width = max(map(len, texts), default=0)
        top = _EDGE + (high - len(column) * _ROW) // 2
        for place, name in enumerate(column):
            at[name] = (x, top + place * _ROW, width * _LETTER + 40)
        x += width * _LETTER + 40 + _GAP
    parts = list(_lines(calls, at, denied))
    for name, (left, top, width) in at.items():
        spot = spots[name]
        parts.append(
            f'<rect x="{left}" y="{top}" width="{width}" height="{_ROW - 8}" rx="6"/>'
            f"{_icon(spot.state, left + 10, top + 9)}</path>"
            f'<text x="{left + 28}" y="{top + 16}">{escape(name)}</text>'
            f'<text class="soft" x="{left + 28}" y="{top + 30}">'
            f"{escape(spot.says)}</text>"
        )
    wide, y = max(x - _GAP + _EDGE, 640), high + 2 * _EDGE
    for text in wrap(_ALONE + ", ".join(alone), wide // 7) if alone else ():
        parts.append(f'<text class="soft" x="{_EDGE}" y="{y}">{escape(text)}</text>')
        y += 18
    return _svg_document(wide, y, "Service topology", parts)


def _partition_connected(
    spots: Mapping[str, ServiceStatus], calls: Mapping[str, Sequence[str]]
) -> tuple[list[str], list[str]]:
    """Split the service names into two sorted lists: connected and isolated services.

    A service is connected if it has an upstream or is the upstream of another service.
    ``spots`` is keyed by the service names, and ``calls`` maps a service to its
    upstreams.
    """
    near = {*calls, *(name for some in calls.values() for name in some)}
    return sorted(near), sorted(spots.keys() - near)


def _icon(state: str, x: int, y: int) -> str:
    """Return the opening ``<path>`` tag of a health state's icon."""
    place = f'transform="translate({x} {y})"'
    return f'<path class="{state}" {place} d="{_ICONS[state]}">'


def _mean_y(names: Sequence[str], at: Mapping[str, tuple[int, int, int]]) -> float:
    return fmean([at[name][1] for name in names if name in at] or [0])


def _lines(
    calls: Mapping[str, Sequence[str]],
    at: Mapping[str, tuple[int, int, int]],
    denied: frozenset[tuple[str, str]],
) -> Iterator[str]:
    half = (_ROW - 8) // 2
    for name, some in calls.items():
        for upstream in some:
            x, y = at[name][0] + at[name][2], at[name][1] + half
            end, low = at[upstream][0], at[upstream][1] + half
            bend = max((end - x) // 2, 36)
            kind = ' class="denied"' if (name, upstream) in denied else ""
            curve = f"C{x + bend} {y} {end - bend} {low} {end} {low}"
            yield (
                f'<path{kind} d="M{x} {y}{curve}">'
                f"<title>{escape(name)} calls {escape(upstream)}"
                f"{', which is denied' if kind else ''}</title></path>"
            )


def services_text(
    spots: Mapping[str, ServiceStatus],
    calls: Mapping[str, Sequence[str]],
    denied: frozenset[tuple[str, str]] = frozenset(),
) -> str:
    """Format the service topology as text, listing upstreams under each service.

    ``spots`` maps each service name to its health status, and ``calls`` maps it to its
    upstreams. The ``(source, destination)`` pairs in ``denied`` are marked as denied.
    """
    lines: list[str] = []
    for name in sorted(calls):
        lines.append(f"{name}  {spots[name].says}")
        for place, upstream in enumerate(calls[name], 1):
            branch = "└─" if place == len(calls[name]) else "├─"
            may = "  denied" if (name, upstream) in denied else ""
            lines.append(f"  {branch} {upstream}  {spots[upstream].says}{may}")
    alone = _partition_connected(spots, calls)[1]
    if alone:
        lines.append(_ALONE + ", ".join(alone))
    return "\n".join(lines)


def nodes_svg(map_: NetworkMap) -> str:
    """Draw the network map of the nodes as a standalone SVG document."""
    parts = [
        f'<circle class="ring" cx="{map_.x}" cy="{map_.y}" r="{radius}"/>'
        for radius in map_.rings
    ]
    parts += [
        _icon(dot.state, dot.x - 5, dot.y - 3)
        + f"<title>{escape(dot.name)}</title></path>"
        for dot in map_.dots
    ]
    for label in map_.labels:
        away = f"  {label.away * 1000:.1f} ms" if label.away else ""
        parts.append(
            f'<text text-anchor="middle" x="{label.x}" y="{label.y}">'
            f"{escape(label.name + away)}</text>"
        )
    parts.append(
        f'<text class="soft" x="8" y="{HEIGHT - 8}">RTT, one ring is '
        f"{map_.step * 1000:.1f} ms</text>"
    )
    return _svg_document(WIDTH, HEIGHT, "Nodes by RTT", parts)


def _svg_document(width: int, height: int, title: str, parts: Iterable[str]) -> str:
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" '
            f'width="{width}" height="{height}" role="img">',
            f"<title>{escape(title)}</title>",
            _STYLE,
            *parts,
            "</svg>",
        ]
    )
