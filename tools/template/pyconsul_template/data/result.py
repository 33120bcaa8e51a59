"""What a render gives: its text, and what it saw of the data."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from pathlib import Path
from typing import Any, Generic, Protocol, TypeVar

from msgspec import Struct

from pyconsul_client.limits import Limit
from pyconsul_template.data.source import Entry
from pyconsul_template.errors import TemplateError
from pyconsul_template.settings.plans import TemplatePlan, TemplateSource

Q = TypeVar("Q", bound=Hashable)

NO_VARIABLES: Mapping[str, Any] = {}
OUTPUT_BYTES_MAX = Limit(256 * 1024 * 1024, "template_output_bytes")
"""A rendered text; a larger one is a template that does not end, and refused."""


class Written(Struct, frozen=True):
    """A file that ``writeToFile`` has changed."""

    path: Path
    old: bytes | None
    """Its text before, ``None`` when there was no file."""
    is_appended: bool
    """Whether its old text is still in it, and not in ``old``."""


class Rendered(Struct, frozen=True):
    """A render: the text (meaningless unless complete) and what it used."""

    content: bytes
    outcome: Outcome[Entry]
    written: tuple[Written, ...] = ()
    """What it changed beside its text."""


class Outcome(Struct, Generic[Q], frozen=True):
    """What one render asked for."""

    used: frozenset[Q]
    waiting: frozenset[Q]
    """Queries that have no answer yet."""
    missing: frozenset[Q]
    """Queries answered with nothing, which the template cannot do without."""
    failed: bool = False
    """The template itself is wrong; only a change of its data can help."""

    @property
    def complete(self) -> bool:
        """Whether the text may be written."""
        return not (self.waiting or self.missing or self.failed)


class Made(Struct, frozen=True):
    """A render of all files; those that miss nothing are there."""

    files: dict[Path, bytes]
    outcome: Outcome[Entry]
    names: frozenset[Path] | None
    """The files of all items, ready or not; ``None`` while that is not known."""
    written: tuple[Written, ...] = ()


class TemplateLike(Protocol):
    """A compiled template bound to a source of data, in either language."""

    @property
    def source(self) -> TemplateSource:
        """Where its text is."""
        ...

    def render(self, variables: Mapping[str, Any] = ...) -> Rendered | Made:
        """Render with the data there is now; raises ``TemplateError``."""
        ...

    def failed(self) -> Outcome[Entry]:
        """Return the outcome of the render that has just raised."""
        ...

    def files(self) -> frozenset[Path]:
        """Return the files the last render read."""
        ...

    def limits(self) -> Mapping[Entry, float]:
        """Return how long what the last render used may be absent, in seconds."""
        ...

    def parts(self) -> frozenset[Path]:
        """Return the files the template is made of."""
        ...

    def lint(self) -> list[TemplateError]:
        """Return what is wrong whatever the data."""
        ...


class OneTemplate(TemplateLike, Protocol):
    """A template that makes one text."""

    def render(self, variables: Mapping[str, Any] = ...) -> Rendered:
        """Render with the data there is now; raises ``TemplateError``."""
        ...


class Output(Struct, frozen=True):
    """What a template made, for who keeps it; ``index`` is its place in the run."""

    index: int
    plan: TemplatePlan
    made: Rendered | Made
