"""Load, compile and render Jinja2 templates in a sandbox.

Each template has its own Jinja2 environment, so delimiters, denied functions and
``include`` directories can differ between templates. An unknown name is an error. A
missing attribute or map key renders as empty text unless ``error_on_missing_key`` is
set. Errors have the form ``file:line: text``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, cast

from jinja2 import (
    BaseLoader,
    Environment,
    TemplateNotFound,
    TemplateSyntaxError,
    Undefined,
)
from jinja2 import (
    Template as JinjaTemplate,
)
from jinja2 import (
    TemplateError as JinjaError,
)
from jinja2.loaders import split_template_path

from pyconsul_support.system.text_file import decoded
from pyconsul_template.data.compiled import CompiledTemplate
from pyconsul_template.data.extra_lookups import AllLookups
from pyconsul_template.data.lookups import LOOKUP_FILTERS, is_in_sandbox
from pyconsul_template.data.pending import propagate_pending
from pyconsul_template.data.records import did_you_mean
from pyconsul_template.data.result import (
    Write,
)
from pyconsul_template.data.source import Source
from pyconsul_template.errors import CallError, TemplateError
from pyconsul_template.functions import balancers
from pyconsul_template.functions.generated import GeneratedValues
from pyconsul_template.functions.helpers import (
    as_filter,
)
from pyconsul_template.functions.scratch import Scratch
from pyconsul_template.jinja import ansible
from pyconsul_template.jinja.effects import modifies_outer_values
from pyconsul_template.jinja.environment import TemplateEnvironment
from pyconsul_template.jinja.files import TemplateFiles
from pyconsul_template.jinja.functions import (
    TemplateFunctions,
    by_spelling,
    require_calls,
    shared,
    with_aliases,
)
from pyconsul_template.jinja.go_functions import (
    Writes,
)
from pyconsul_template.jinja.header import header_options
from pyconsul_template.jinja.hints import filter_hint
from pyconsul_template.jinja.on_demand import named_in
from pyconsul_template.jinja.sprig import sprigs_in
from pyconsul_template.settings.plans import TemplateSource

_WRITE = "write_to_file"
_BOUND = by_spelling([*AllLookups.names(), _WRITE])
"""The functions that use the state of one template."""
_UNKNOWN = re.compile(r"(?:No (?:filter|test) named|Encountered unknown tag) '(.+?)'")

_MISSPELT = re.compile(
    r"(?:No (?P<kind>filter|test) named )?'(?P<name>\w+)'(?: is undefined| found)?\.?"
)


class _Loader(BaseLoader):
    """A template loader that records the files that it reads."""

    def __init__(
        self, source: TemplateSource, label: str, use: Callable[[str], None]
    ) -> None:
        """Create the loader; ``use`` gets each template's text before compilation."""
        own = [] if source.path is None else [source.path.parent]
        self._directories = [*own, *source.include_path]
        self._source = source
        self.read: set[Path] = set()
        self._label = label
        self._use = use

    def get_source(
        self, environment: Environment, template: str
    ) -> tuple[str, str, Callable[[], bool]]:
        if self._source.path is None and template == self._label:
            return self._source.contents, template, lambda: True
        pieces = split_template_path(template)
        candidates = (Path(directory, *pieces) for directory in self._directories)
        path = next(filter(self._source.has_file, candidates), None)
        if path is None:
            searched = ", ".join(map(str, self._directories)) or "template_path"
            reason = f"cannot find the template {template!r} in {searched}"
            raise TemplateNotFound(template, reason)
        root = self._source.file_root
        if path != self._source.path and not is_in_sandbox(path, root):
            raise ValueError(f"{path} is outside sandbox_path {root}")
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
        lookups.undefined = Undefined()
        super().__init__(source, lookups)
        self._scratch = Scratch(self._modifications)
        self._generated = GeneratedValues()
        self._writes = Writes(source.file_root or source.destination_root)
        self._name = self._label if source.path is None else source.path.name
        self._has_outer_effects: bool | None = None
        self._environment = self._make_environment()
        self._template = self._load()

    def _bound_function(self, name: str) -> Callable[..., Any]:
        if name == _WRITE:
            return propagate_pending(self._writes.write_to_file)
        return self._modifications.lookup(getattr(self._lookups, name))

    def _make_environment(self) -> TemplateEnvironment:
        source = self.source
        options: dict[str, Any] = {
            "variable_start_string": source.left_delimiter,
            "variable_end_string": source.right_delimiter,
            "trim_blocks": True,
            "lstrip_blocks": True,
            "keep_trailing_newline": True,
        }
        try:
            options |= header_options(self._text(decoded))
            environment = TemplateEnvironment(
                self._lookups,
                TemplateFunctions(_BOUND, self._bound_function, source.denied),
                self._modifications,
                self._modifies_outer_values,
                **options,
            )
        except (ValueError, AssertionError) as error:  # Jinja2 asserts valid options.
            raise TemplateError(self._label, 1, str(error)) from error
        environment.loader = self._files = _Loader(source, self._label, self._use)
        environment.is_lenient = not source.error_on_missing_key
        names: dict[str, Any] = {"scratch": self._scratch}
        environment.globals.update(names)
        environment.filters.update(shared(source.denied)[1])
        piped = with_aliases(
            {name: self._bound_function(name) for name in LOOKUP_FILTERS}, source.denied
        )
        environment.filters.update(piped)
        own = balancers.Balancers(self._lookups).filters()
        own = {name: propagate_pending(function) for name, function in own.items()}
        environment.filters.update(with_aliases(own, source.denied))
        environment.tests["key_exists"] = piped["key_exists"]
        return environment

    def _use(self, text: str) -> None:
        """Register the sprig and other optional functions named in ``text``."""
        sprigs = {
            name: self._modifications.sprig(name, function)
            for name, function in sprigs_in(text, self._generated).items()
        }
        functions, filters = named_in(text)
        filters |= {name: as_filter(function) for name, function in sprigs.items()}
        denied = self.source.denied
        optional = with_aliases(sprigs | functions, denied)
        self._environment.functions.add(require_calls(optional))
        self._environment.filters.update(with_aliases(filters, denied))
        ansible.register(self._environment, text, self._generated, denied)

    def _load(self) -> JinjaTemplate:
        self._use(self.source.contents + self.source.for_each)
        try:
            return self._environment.get_template(self._name)
        except JinjaError as error:
            raise self._template_error(error) from error

    def _evaluate(self, variables: Mapping[str, Any]) -> str:
        self._begin(variables)
        return self._template.render(variables)

    def _begin(self, variables: Mapping[str, Any]) -> None:
        self._environment.begin()
        self._scratch.forget()
        self._generated.begin(variables.get("item"))
        self._writes.forget()

    def _queued_writes(self) -> list[Write]:
        return self._writes.queued

    def lint(self) -> list[TemplateError]:
        """Return the errors of the template and its includes that need no data."""
        from pyconsul_template.jinja.lint import find_errors

        files = TemplateFiles(self._environment, self._name)
        variables = ["item"] * self.source.is_for_each
        return [*files.errors, *find_errors(files, self._environment, variables)]

    def _modifies_outer_values(self) -> bool:
        if self._has_outer_effects is None:
            files = TemplateFiles(self._environment, self._name)
            self._has_outer_effects = bool(
                files.computed or files.errors
            ) or modifies_outer_values(*files.trees.values())
        return self._has_outer_effects

    def source_files(self) -> frozenset[Path]:
        """Return the template's own file and the files that it includes."""
        return super().source_files() | self._files.read

    def _template_error(self, error: Exception) -> TemplateError:
        if isinstance(error, TemplateSyntaxError):
            path = error.filename or self._label
            text = _hinted(error.message or "syntax error")
            return self._with_suggestion(TemplateError(path, error.lineno, text))
        path, line = _template_line(error.__traceback__) or (self._label, None)
        if path == "<template>":
            path = self._label
        reason = error
        while isinstance(reason, CallError) and reason.__cause__ is not None:
            reason = reason.__cause__
        text = str(reason) or type(reason).__name__
        if not isinstance(reason, JinjaError):
            text = f"{type(reason).__name__}: {text}"
        failure = self._lookups.error(error, path, line, _hinted(text))
        return self._with_suggestion(failure)

    def _with_suggestion(self, error: TemplateError) -> TemplateError:
        """Add the closest known name to an error about an unknown one."""
        match = _MISSPELT.fullmatch(error.text)
        if match is None:
            return error
        environment = self._environment
        tables = {"filter": environment.filters, "test": environment.tests}
        known = tables.get(match["kind"]) or environment.functions.names()
        if not (hint := did_you_mean(match["name"], known)):
            return error
        return TemplateError(error.path, error.line, error.text.rstrip(".") + hint)


def _hinted(message: str) -> str:
    """Add what to use instead of an unknown filter, test or tag."""
    match = _UNKNOWN.match(message)
    hint = match and filter_hint(match[1])
    return match[0] + hint if match and hint else message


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
