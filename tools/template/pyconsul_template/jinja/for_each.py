"""The ``for_each`` setting, which renders one file for each item of an expression.

The file names come from Consul data, so they are not trusted. Each file must be inside
the directory that precedes the first placeholder in ``destination``. A hidden file in
that directory lists the generated files. The list lets the tool remove the file of an
item that disappeared while the tool was not running.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path, PurePosixPath
from typing import Any, cast

from jinja2 import Undefined
from msgspec.structs import replace

from pyconsul_support.limits import Limit
from pyconsul_support.platform.paths import can_store, with_slashes
from pyconsul_template.data.compiled import CompiledTemplate
from pyconsul_template.data.pending import PENDING
from pyconsul_template.data.records import Record
from pyconsul_template.data.result import (
    NO_VARIABLES,
    Outcome,
    RenderedFiles,
    Write,
)
from pyconsul_template.data.source import Entry, Source
from pyconsul_template.errors import TemplateError
from pyconsul_template.jinja.template import Template
from pyconsul_template.settings.plans import TemplateSource, fixed_directory

ITEMS_MAX = Limit(10_000, "template_items")
"""Files that one `for_each` template generates; more fail the render."""


class Item(Record, frozen=True, kw_only=True):
    """A map's key and value in a ``for_each`` iteration; it prints as its key."""

    key: Any
    value: Any

    def __str__(self) -> str:
        return str(self.key)


class _Destinations(Template):
    """Evaluates the ``for_each`` expression and the destination path of each item."""

    def __init__(self, source: TemplateSource, data: Source) -> None:
        plain = replace(
            source,
            path=None,
            contents=source.pattern,
            name=f"{source.path or source.name}: destination",
            left_delimiter="{{",
            right_delimiter="}}",
        )
        super().__init__(plain, data)
        try:
            self._expression = self._environment.compile_expression(
                source.for_each, undefined_to_none=False
            )
        except Exception as error:
            raise self._template_error(error) from error
        self.folder = fixed_directory(source.pattern)

    def outcome(self) -> Outcome[Entry]:
        """Return the queries that the expression and the destination paths used."""
        return self._lookups.outcome()

    def items(self) -> list[Any] | None:
        """Evaluate the ``for_each`` expression and return its items.

        Returns ``None`` if the data for the expression has not arrived yet.
        """
        lookups = self._lookups
        lookups.begin()
        items = self._run(self._list_items, NO_VARIABLES)
        if lookups.is_incomplete():
            return None
        if len(items) > ITEMS_MAX:
            raise TemplateError(self._label, None, f"for_each: over {ITEMS_MAX} items")
        return items

    def _list_items(self, variables: Mapping[str, Any]) -> list[Any]:
        self._begin(variables)
        items: Any = self._expression()
        if isinstance(items, Mapping):
            pairs = cast("Mapping[Any, Any]", items).items()
            return [Item(key=key, value=value) for key, value in pairs]
        if items is PENDING:
            return items
        # An undefined value would otherwise iterate as an empty list.
        if isinstance(items, str | bytes | Undefined) or not isinstance(
            items, Iterable
        ):
            raise TypeError(f"for_each: {str(items)!r:.80} is not a list")
        return list(cast("Iterable[Any]", items))

    def path_of(self, item: Any) -> Path | None:
        """Return an item's destination path, or ``None`` while data is missing."""
        text = self._run(self._evaluate, {"item": item})
        if text is PENDING:
            return None
        text = with_slashes(text)
        parts = PurePosixPath(text).parts
        path = Path(text).absolute()
        is_plain = text.isprintable() and ".." not in parts and not text.endswith("/")
        if not is_plain or path.parent == path or self.folder not in path.parents:
            reason = f"{text!r:.200} is not a file under {self.folder}"
            raise TemplateError(self._label, None, reason)
        if not can_store(path.relative_to(self.folder).as_posix()):
            reason = f"{text!r:.200} is not a valid file name on this system"
            raise TemplateError(self._label, None, reason)
        return path


class ForEachTemplate:
    """A template that renders one file for each item of its ``for_each`` expression."""

    def __init__(self, source: TemplateSource, data: Source, body: CompiledTemplate):
        """Compile the ``for_each`` expression; raises ``TemplateError``.

        ``body`` is the template that renders each file.
        """
        self.source = source
        self.body = body
        self._names = _Destinations(source, data)
        self._outcome: Outcome[Entry] = self._names.failed_outcome()
        self._files: frozenset[Path] = frozenset()
        self._limits: dict[Entry, float] = {}

    def render(self, variables: Mapping[str, Any] = NO_VARIABLES) -> RenderedFiles:
        """Render one file for each item, and return the contents without writing them.

        Raises ``TemplateError`` on failure.
        """
        del variables
        self._outcome, self._files = self._names.failed_outcome(), frozenset()
        self._limits = {}
        items = self._names.items()
        files: dict[Path, bytes] = {}
        names: set[Path] = set()
        outcomes: list[Outcome[Entry]] = []
        writes: dict[Path, tuple[Write, ...]] = {}
        try:
            for item in items or ():
                path = self._names.path_of(item)
                if path is None:
                    continue
                if path in names:
                    reason = f"two items have the same destination {path}"
                    raise TemplateError(str(self.source.pattern), None, reason)
                names.add(path)
                try:
                    rendered = self.body.render({"item": item})
                except TemplateError:
                    outcomes.append(self.body.failed_outcome())
                    raise
                finally:
                    self._files |= self.body.files()
                    self._limits |= self.body.key_timeouts()
                outcomes.append(rendered.outcome)
                if rendered.writes:
                    writes[path] = rendered.writes
                if rendered.outcome.complete:
                    files[path] = rendered.content
        finally:
            self._outcome = _merge_outcomes([self._names.outcome(), *outcomes])
        outcome = self._outcome
        if outcome.waiting:
            # Another pass follows shortly, so write nothing and run commands only then.
            return RenderedFiles({}, outcome, None)
        is_known = items is not None and self._names.outcome().complete
        known = frozenset(names) if is_known else None
        return RenderedFiles(files, outcome, known, writes)

    def failed_outcome(self) -> Outcome[Entry]:
        """Return the queries that the last render used before it raised an error."""
        return replace(self._outcome, failed=True)

    def files(self) -> frozenset[Path]:
        """Return the paths that the last render read with the ``file`` function."""
        return self._files | self._names.files()

    def key_timeouts(self) -> Mapping[Entry, float]:
        """Return how many seconds each key of the last render may stay missing."""
        return {**self._limits, **self._names.key_timeouts()}

    def source_files(self) -> frozenset[Path]:
        """Return the template's source files, including any included files."""
        return self.body.source_files() | self._names.source_files()

    def lint(self) -> list[TemplateError]:
        """Return the template errors that can be found without data."""
        return self._names.lint() + self.body.lint()


def _merge_outcomes(outcomes: list[Outcome[Entry]]) -> Outcome[Entry]:
    return Outcome(
        used=frozenset(entry for outcome in outcomes for entry in outcome.used),
        waiting=frozenset(entry for outcome in outcomes for entry in outcome.waiting),
        missing=frozenset(entry for outcome in outcomes for entry in outcome.missing),
        shortfalls={e: text for own in outcomes for e, text in own.shortfalls.items()},
        failed=any(outcome.failed for outcome in outcomes),
        skipped=frozenset(text for outcome in outcomes for text in outcome.skipped),
        has_secrets=any(outcome.has_secrets for outcome in outcomes),
    )
