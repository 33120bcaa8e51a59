"""The small charts of each server's request rate, commit time and memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby

from pyconsul.types.errors import ConsulError, is_unknown_method
from pyconsul.types.timeline.records import ServerCharts
from pyconsul.ui.filters import ms, size
from pyconsul.ui.models.period import Period
from pyconsul.ui.page import PageRequest

SLOTS = 120
HEIGHT = 30


@dataclass(frozen=True, slots=True)
class Chart:
    """One metric of one server, as SVG paths and as text."""

    line: str
    area: str
    latest: str
    peak: str
    values: Sequence[tuple[int, int, str]] = ()
    """The text of each slot that has a value, in the format of ``charts.mjs``."""


@dataclass(frozen=True, slots=True)
class Metric:
    """One metric of all servers, whose charts share the scale from 0 to ``top``."""

    title: str
    top: str
    charts: dict[str, Chart]


def _rate(per_s: float) -> str:
    return f"{per_s:.1f}/s" if per_s < 10 else f"{per_s:,.0f}/s"


async def read_charts(
    visit: PageRequest, period: Period
) -> tuple[list[ServerCharts], str]:
    """Return the servers' metrics, or else the reason why there are none."""
    try:
        servers: list[ServerCharts] = await visit.read(
            "Operator.ServerCharts",
            follow=False,
            since=period.since,
            until=period.until,
            slots=period.slots,
        )
    except ConsulError as error:
        if is_unknown_method(error):
            return [], "The server runs Consul or an older pyconsul, without charts."
        return [], f"The charts are unavailable: {error}"
    return servers or [], ""


def metrics_of(servers: Sequence[ServerCharts]) -> list[Metric]:
    """Return the charts of each metric."""
    return [
        _metric("Requests", {s.node: s.requests_per_s for s in servers}, _rate),
        _metric(
            "Commit time", {s.node: s.commit_ms for s in servers}, lambda v: ms(v / 1e3)
        ),
        _metric(
            "Memory", {s.node: s.memory_bytes for s in servers}, lambda v: size(int(v))
        ),
    ]


def _metric(
    title: str, by_node: dict[str, list[float]], show: Callable[[float], str]
) -> Metric:
    known = {
        node: values for node, values in by_node.items() if max(values or [-1]) >= 0
    }
    top = max(map(max, known.values()), default=0)
    charts = {node: _chart(values, top or 1, show) for node, values in known.items()}
    return Metric(title, show(top) if known else "", charts)


def _chart(values: list[float], top: float, show: Callable[[float], str]) -> Chart:
    line = area = ""
    for is_known, group in groupby(enumerate(values), lambda item: item[1] >= 0):
        if is_known:
            points = [(x, round(HEIGHT * (1 - value / top), 1)) for x, value in group]
            # Each value is the mean of its slot, so a single value has a width.
            (first, start), (last, end) = points[0], points[-1]
            middle = " ".join(f"{x + 0.5:g} {y:g}" for x, y in points)
            path = f"M{first} {start:g} {middle} {last + 1} {end:g}"
            line += path
            area += f"{path}V{HEIGHT}H{first}z"
    # The last slot has no sample until its first interval has ended.
    recent = [value for value in values[-2:] if value >= 0]
    latest = show(recent[-1]) if recent else ""
    texts = [(x, 1, show(value)) for x, value in enumerate(values) if value >= 0]
    return Chart(line, area, latest, show(max(values)), texts)
