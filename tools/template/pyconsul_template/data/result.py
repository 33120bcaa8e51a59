"""Render results: the output, and the queries that produced it."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from pathlib import Path
from typing import Any

from msgspec import Struct

from pyconsul_support.limits import Limit
from pyconsul_template.data.source import Entry
from pyconsul_template.errors import TemplateError
from pyconsul_template.settings.plans import TemplatePlan

NO_VARIABLES: Mapping[str, Any] = {}
OUTPUT_BYTES_MAX = Limit(256 * 1024 * 1024, "template_output_bytes")
"""Bytes of output from one template; more output indicates a runaway template and fails
the render.
"""


class Write(Struct, frozen=True):
    """A ``writeToFile`` call. ``None`` keeps the owner or mode of an existing file."""

    path: Path
    user: int | None
    group: int | None
    mode: int | None
    is_appended: bool
    content: bytes
    only_if_empty: bool = False
    """Whether a file that has content keeps it, and gets only the owner and mode."""


class Rendered(Struct, frozen=True):
    """The output of one template render, and the queries that the render used.

    ``content`` is valid only if ``outcome.complete`` is true.
    """

    content: bytes
    outcome: Outcome[Entry]
    writes: tuple[Write, ...] = ()
    """The ``writeToFile`` calls, which are applied together with the output."""


class Outcome[Q: Hashable](Struct, frozen=True):
    """The queries that one render used, and whether the render was complete."""

    used: frozenset[Q]
    waiting: frozenset[Q]
    """Queries that have no result yet."""
    missing: frozenset[Q]
    """Queries that lack required data, such as a key that does not exist."""
    failed: bool = False
    """Whether the render raised an error."""
    has_secrets: bool = False
    """Whether the template reads secrets, so that its output must not be shown."""
    skipped: frozenset[str] = frozenset()
    """A warning for each unusable instance that the output leaves out."""
    shortfalls: Mapping[Q, str] = {}
    """For each service in ``missing``, how many of its required instances exist."""

    @property
    def complete(self) -> bool:
        """Whether the output is complete and can be written."""
        return not (self.waiting or self.missing or self.failed)


class RenderedFiles(Struct, frozen=True):
    """The result of rendering a ``for_each`` template, which has one file per item.

    ``files`` omits any file whose data has not fully arrived.
    """

    files: dict[Path, bytes]
    outcome: Outcome[Entry]
    names: frozenset[Path] | None
    """The paths of all items, complete or not; ``None`` while the items are unknown."""
    writes: Mapping[Path, tuple[Write, ...]] = {}
    """The ``writeToFile`` calls of the items that made any, by the item's path."""


Render = tuple[Rendered | RenderedFiles | TemplateError, Outcome[Entry]]
"""A render's output or error, and the queries that the template must follow."""


class Output(Struct, frozen=True):
    """A template's render result, with its settings and configuration index."""

    index: int
    plan: TemplatePlan
    result: Rendered | RenderedFiles

    @property
    def writes(self) -> tuple[Write, ...]:
        """All ``writeToFile`` calls of the render, in order."""
        if isinstance(self.result, Rendered):
            return self.result.writes
        return tuple(call for calls in self.result.writes.values() for call in calls)
