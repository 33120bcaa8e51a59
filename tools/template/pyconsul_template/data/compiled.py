"""The loading, rendering and error reporting that both template languages share."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from pyconsul_template.data.lookups import Lookups
from pyconsul_template.data.modifications import CopiesNeeded, Modifications
from pyconsul_template.data.pending import PENDING, NotReady
from pyconsul_template.data.result import (
    NO_VARIABLES,
    OUTPUT_BYTES_MAX,
    Outcome,
    Rendered,
    Write,
)
from pyconsul_template.data.source import Entry
from pyconsul_template.errors import TemplateError
from pyconsul_template.settings.plans import TemplateSource

_MISSING_VALUE = re.compile(rb"<no value>|%![a-zA-Z]\(<nil>\)")
"""What a Go template's action and ``printf`` print for a missing field."""


class CompiledTemplate(ABC):
    """A Go or Jinja2 template that renders a single output.

    Creating one raises ``TemplateError`` for a missing file or bad syntax.
    """

    def __init__(self, source: TemplateSource, lookups: Lookups) -> None:
        self.source = source
        self._label = str(source.path) if source.path else source.name or "contents"
        self._lookups = lookups
        self._modifications = Modifications()
        lookups.tool_environment = dict(source.tool_environment)

    def render(self, variables: Mapping[str, Any] = NO_VARIABLES) -> Rendered:
        """Render with the currently available data; raise ``TemplateError`` on failure.

        Errors are suppressed while data is missing, because the missing data probably
        caused them.
        """
        lookups = self._lookups
        lookups.begin()
        text = self._run(self._evaluate, variables)
        content = b"" if text is PENDING else text.encode("utf-8", "surrogateescape")
        if len(content) > OUTPUT_BYTES_MAX:
            raise TemplateError(self._label, None, f"over {OUTPUT_BYTES_MAX} bytes")
        skips_writes = lookups.is_incomplete() or self.source.is_dry
        writes = () if skips_writes else tuple(self._queued_writes())
        if lookups.reads_secrets and not lookups.is_incomplete():
            self._reject_missing_values("the output", content)
            for write in writes:
                self._reject_missing_values("a file of writeToFile", write.content)
        return Rendered(content, lookups.outcome(), writes)

    def _reject_missing_values(self, what: str, content: bytes) -> None:
        """Keep a field that a secret has lost from replacing a working credential."""
        if found := _MISSING_VALUE.search(content):
            line = content.count(b"\n", 0, found.start()) + 1
            raise TemplateError(
                self._label,
                None,
                f"line {line} of {what} has {found[0].decode()}, and the template "
                "reads a secret; add the missing field, or give it a default",
            )

    @abstractmethod
    def lint(self) -> list[TemplateError]:
        """Return the template errors that can be found without data."""

    def failed_outcome(self) -> Outcome[Entry]:
        """Return the queries that the last render used before it raised an error."""
        return self._lookups.outcome(failed=True)

    def files(self) -> frozenset[Path]:
        """Return the paths that the last render read with the ``file`` function."""
        return self._lookups.files

    def key_timeouts(self) -> Mapping[Entry, float]:
        """Return how many seconds each key of the last render may stay missing."""
        return self._lookups.key_timeouts

    def source_files(self) -> frozenset[Path]:
        """Return the template's own file and the files that it includes."""
        path = self.source.path
        return frozenset(() if path is None else (path,))

    def _text(self, decode: Callable[[bytes], str]) -> str:
        """Return the template's inline text, or read and decode its file."""
        path = self.source.path
        if path is None:
            return self.source.contents
        try:
            return decode(self.source.read(path))
        except OSError as error:
            raise TemplateError(str(path), None, error.strerror or "?") from error
        except ValueError as error:
            raise TemplateError(str(path), None, str(error)) from error

    def _run(
        self, evaluate: Callable[[Mapping[str, Any]], Any], variables: Mapping[str, Any]
    ) -> Any:
        """Return the result of template code, or ``PENDING`` if it lacks data."""
        try:
            return evaluate(self._modifications.private(variables))
        except CopiesNeeded:
            pass
        except NotReady:
            return PENDING
        except Exception as error:
            if self._lookups.is_incomplete():
                return PENDING
            raise self._template_error(error) from error
        finally:
            self._modifications.reset()
        return self._run(evaluate, variables)

    @abstractmethod
    def _evaluate(self, variables: Mapping[str, Any]) -> str:
        """Reset the state of the previous render and run the template."""

    @abstractmethod
    def _queued_writes(self) -> Iterable[Write]:
        """Return the ``writeToFile`` calls of the last render."""

    @abstractmethod
    def _template_error(self, error: Exception) -> TemplateError:
        """Convert any exception from the template to an error with a file and line."""
