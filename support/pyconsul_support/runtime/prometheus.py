"""Format metrics in the Prometheus text format, for the agent and the tools."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_INVALID_CHARS = re.compile(r"[^A-Za-z0-9_:]")


class Metric(NamedTuple):
    """One metric sample; samples with the same name must be listed consecutively."""

    name: str
    kind: str
    """The metric type: ``counter``, ``gauge`` or ``summary``."""
    text: str
    """The description for the ``HELP`` line."""
    value: float
    labels: Iterable[tuple[str, str]] = ()
    part: str = ""
    """The name suffix of a summary's sample: ``_sum`` or ``_count``."""


def attribute_metrics(
    table: Iterable[tuple[str, ...]],
    labelled: Sequence[tuple[object, Iterable[tuple[str, str]]]],
    prefix: str = "",
) -> Iterator[Metric]:
    """Yield a sample for each row of ``table`` and each ``(object, labels)`` pair.

    A row has the metric's name, type and description, and the attribute if it differs
    from the name. The name of a counter gets the suffix ``_total``. A list counts as
    its length, and a string as 1 unless it is empty.
    """
    for name, kind, text, *attribute in table:
        full_name = prefix + name + ("_total" if kind == "counter" else "")
        for subject, labels in labelled:
            value: float | str | list[object] = getattr(
                subject, attribute[0] if attribute else name
            )
            if isinstance(value, str | list):
                value = bool(value) if isinstance(value, str) else len(value)
            yield Metric(full_name, kind, text, float(value), labels)


def exposition(metrics: Iterable[Metric], prefix: str = "") -> str:
    """Format metrics as Prometheus text, adding ``prefix`` to each name."""
    lines: list[str] = []
    last = shown = ""
    for name, kind, text, value, labels, part in metrics:
        if name != last:
            last, shown = name, sanitize_name(prefix + name)
            lines += [f"# HELP {shown} {text}", f"# TYPE {shown} {kind}"]
        quoted = ",".join(
            [f'{sanitize_name(key)}="{_quoted(of)}"' for key, of in labels]
        )
        braces = f"{{{quoted}}}" if quoted else ""
        lines.append(f"{shown}{part}{braces} {number(value)}")
    return "\n".join(lines) + "\n"


def sanitize_name(name: str) -> str:
    """Replace the characters that Prometheus does not allow in names with ``_``."""
    return _INVALID_CHARS.sub("_", name)


def number(value: float) -> str:
    """Format a sample value at full precision, without a decimal point if integral."""
    if math.isnan(value):
        return "NaN"
    if math.isinf(value):
        return "+Inf" if value > 0 else "-Inf"
    return str(int(value)) if value == int(value) else repr(float(value))


def _quoted(value: str) -> str:
    return value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
