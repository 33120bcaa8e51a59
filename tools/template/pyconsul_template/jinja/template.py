"""Load, compile and render Jinja2 templates in a sandbox.

Each template has its own Jinja2 environment, so delimiters, denied functions and
``include`` directories can differ between templates. An unknown name is an error. A
missing attribute or map key renders as empty text unless ``error_on_missing_key`` is
set. Errors have the form ``file:line: text``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, cast

from jinja2 import (
    BaseLoader,
    ChoiceLoader,
    DictLoader,
    Environment,
    TemplateNotFound,
    TemplateSyntaxError,
)
from jinja2 import (
    Template as JinjaTemplate,
)
from jinja2 import (
    TemplateError as JinjaError,
)
from jinja2.loaders import split_template_path
from jinja2.meta import find_undeclared_variables
from jinja2.nodes import Filter, Name

from pyconsul_support.system.text_file import decoded
from pyconsul_template.data.compiled import CompiledTemplate
from pyconsul_template.data.extra_lookups import AllLookups
from pyconsul_template.data.lookups import LOOKUP_FILTERS
from pyconsul_template.data.pending import propagate_pending
from pyconsul_template.data.records import did_you_mean
from pyconsul_template.data.result import (
    Write,
)
from pyconsul_template.data.source import Source
from pyconsul_template.errors import CallError, TemplateError
from pyconsul_template.functions.generated import GeneratedValues
from pyconsul_template.functions.helpers import (
    as_filter,
)
from pyconsul_template.functions.scratch import Scratch
from pyconsul_template.jinja.environment import TemplateEnvironment
from pyconsul_template.jinja.functions import Table, require_calls, shared, with_aliases
from pyconsul_template.jinja.go_functions import (
    Writes,
)
from pyconsul_template.jinja.on_demand import named_in, unsupported_reason
from pyconsul_template.jinja.sprig import sprigs_in
from pyconsul_template.settings.plans import TemplateSource


class _Loader(BaseLoader):
    """A template loader that records the files that it reads."""

    def __init__(self, source: TemplateSource, use: Callable[[str], None]) -> None:
        """Create the loader; ``use`` gets each template's text before compilation."""
        own = [] if source.path is None else [source.path.parent]
        self._directories = [*own, *source.include_path]
        self._source = source
        self.read: set[Path] = set()
        self._use = use

    def get_source(
        self, environment: Environment, template: str
    ) -> tuple[str, str, Callable[[], bool]]:
        pieces = split_template_path(template)
        candidates = (Path(directory, *pieces) for directory in self._directories)
        path = next(filter(self._source.has_file, candidates), None)
        if path is None:
            own = self._source.path
            is_own = own is not None and own.name == template
            reason = "a template must be a regular file, not a pipe" if is_own else None
            raise TemplateNotFound(template, reason)
        stamp = _stamp(path)
        text = decoded(self._source.read(path))
        self.read.add(path)
        self._use(text)
        return text, str(path), lambda: _stamp(path) == stamp


def _stamp(path: Path) -> int | None:
    try:
        return path.stat().st_mtime_ns
    except OSError:
        return None


class Template(CompiledTemplate):
    """A compiled Jinja2 template, which reads its data from a ``Source``."""

    def __init__(self, source: TemplateSource, data: Source) -> None:
        lookups = AllLookups(data, source.file_root, source.destination)
        super().__init__(source, lookups)
        self._scratch = Scratch()
        self._generated = GeneratedValues()
        self._writes = Writes(source.file_root or source.destination_root)
        self._environment = self._make_environment(lookups.table())
        self._template = self._load()

    def _make_environment(self, lookups: Table) -> TemplateEnvironment:
        source = self.source
        files = self._files = _Loader(source, self._use)
        loader: BaseLoader = files
        if source.path is None:
            loader = ChoiceLoader([DictLoader({self._label: source.contents}), files])
        environment = TemplateEnvironment(
            source.left_delimiter,
            source.right_delimiter,
            trim_blocks=True,
            lstrip_blocks=True,
            keep_trailing_newline=True,
            loader=loader,
            auto_reload=False,
            extensions=["jinja2.ext.do", "jinja2.ext.loopcontrols"],
        )
        environment.is_lenient = not source.error_on_missing_key
        functions, filters = shared(source.denied)
        environment.add(functions)
        write = {"write_to_file": propagate_pending(self._writes.write_to_file)}
        environment.add(
            require_calls(with_aliases({**lookups, **write}, source.denied))
        )
        names: dict[str, Any] = {"scratch": self._scratch}
        environment.globals.update(names)
        environment.filters.update(filters)
        piped = with_aliases(
            {name: lookups[name] for name in LOOKUP_FILTERS}, source.denied
        )
        environment.filters.update(piped)
        environment.tests["key_exists"] = piped["key_exists"]
        return environment

    def _use(self, text: str) -> None:
        """Register the sprig and other optional functions named in ``text``."""
        sprigs = sprigs_in(text, self._generated)
        functions, filters = named_in(text)
        filters |= {name: as_filter(function) for name, function in sprigs.items()}
        denied = self.source.denied
        self._environment.add(require_calls(with_aliases(sprigs | functions, denied)))
        self._environment.filters.update(with_aliases(filters, denied))

    def _load(self) -> JinjaTemplate:
        path = self.source.path
        name = self._label if path is None else path.name
        self._use(self.source.contents + self.source.for_each)
        self._text(decoded)  # Jinja2 would report an unreadable file less clearly.
        try:
            return self._environment.get_template(name)
        except JinjaError as error:
            raise self._template_error(error) from error

    def _evaluate(self, variables: Mapping[str, Any]) -> str:
        self._scratch.forget()
        self._generated.begin(variables.get("item"))
        self._writes.forget()
        return self._template.render(variables)

    def _queued_writes(self) -> list[Write]:
        return self._writes.queued

    def _static_errors(self) -> Iterator[tuple[int | None, str]]:
        from pyconsul_template.jinja.lint import find_errors

        names = self._environment.globals
        tree = self._environment.parse(self._text(decoded))
        yield from find_errors(tree, (name for name in names if callable(names[name])))
        for node in (*tree.find_all(Name), *tree.find_all(Filter)):
            if reason := unsupported_reason(node.name):
                yield node.lineno, reason
        known = {*names, *(["item"] * self.source.is_for_each)}
        for name in sorted(find_undeclared_variables(tree) - known):
            lines = [node.lineno for node in tree.find_all(Name) if node.name == name]
            hint = did_you_mean(name, known)
            yield min(lines, default=None), f"'{name}' is undefined{hint}"

    def source_files(self) -> frozenset[Path]:
        """Return the template's own file and the files that it includes."""
        return super().source_files() | self._files.read

    def _template_error(self, error: Exception) -> TemplateError:
        if isinstance(error, TemplateSyntaxError):
            path = error.filename or self._label
            return TemplateError(path, error.lineno, error.message or "syntax error")
        path, line = _template_line(error.__traceback__) or (self._label, None)
        if path == "<template>":
            path = self._label
        reason = error
        while isinstance(reason, CallError) and reason.__cause__ is not None:
            reason = reason.__cause__
        text = str(reason) or type(reason).__name__
        if not isinstance(reason, JinjaError):
            text = f"{type(reason).__name__}: {text}"
        return self._lookups.error(error, path, line, text)


def _template_line(traceback: TracebackType | None) -> tuple[str, int] | None:
    """Return the file and line of the innermost template frame in a traceback."""
    position: tuple[str, int] | None = None
    while traceback is not None:
        frame = traceback.tb_frame
        if "__jinja_exception__" in frame.f_globals:
            position = frame.f_code.co_filename, traceback.tb_lineno
        elif "__jinja_template__" in frame.f_globals:
            template = cast("JinjaTemplate", frame.f_globals["__jinja_template__"])
            line = template.get_corresponding_lineno(traceback.tb_lineno)
            position = frame.f_code.co_filename, line
        traceback = traceback.tb_next
    return position
