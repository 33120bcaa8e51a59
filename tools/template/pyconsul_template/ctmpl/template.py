"""Load, compile and render Go templates, with errors as ``file:line: text``."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from pyconsul_support.limits import Limit
from pyconsul_support.system.text_file import decoded
from pyconsul_template.ctmpl.calls import Function, checked_call
from pyconsul_template.ctmpl.compiler import Program, compile_tree
from pyconsul_template.ctmpl.errors import GoSyntaxError
from pyconsul_template.ctmpl.functions import Environment, FunctionTable
from pyconsul_template.ctmpl.lookups import GoLookups
from pyconsul_template.ctmpl.methods import call_method
from pyconsul_template.ctmpl.nodes import Tree
from pyconsul_template.ctmpl.parser import parse
from pyconsul_template.ctmpl.values import elements, pairs
from pyconsul_template.data.block_cache import BlockCache
from pyconsul_template.data.compiled import CompiledTemplate
from pyconsul_template.data.pending import joined
from pyconsul_template.data.result import Write
from pyconsul_template.data.source import Source
from pyconsul_template.errors import GoExecError, TemplateError, UnavailableFunction
from pyconsul_template.settings.plans import TemplateSource

CALLS_MAX = 100
"""Maximum nesting depth of ``template`` and ``executeTemplate`` calls."""
ITERATIONS_MAX = Limit(10_000_000, "template_turns")
"""Loop iterations in one render of a Go template; more fail the render."""
PROGRAMS_MAX = 64
"""Maximum number of compiled templates in the cache, which is keyed by their text."""
_programs: dict[tuple[str, str, str, bool], Program] = {}


class GoTemplate(CompiledTemplate):
    """A compiled Go template, whose initial value (``.``) is the variable ``item``."""

    def __init__(self, source: TemplateSource, data: Source) -> None:
        lookups = GoLookups(data, source.file_root, source.destination)
        super().__init__(source, lookups)
        self._iterations = 0
        self._calls = 0
        self._blocks = BlockCache(
            lookups, self._iteration_count, self._count_iterations
        )
        self._environment = Environment(
            lookups=lookups,
            denied=source.denied,
            file_root=source.file_root or source.destination_root,
            execute=self._execute,
            modifications=self._modifications,
        )
        # The table can be large, so only the functions that are called are kept.
        functions = FunctionTable(self._environment)
        self._program = self._compiled(functions)
        self._bodies = self._loaded(self._program, functions)

    def _parsed(self, text: str, functions: Mapping[str, Function]) -> Tree:
        left = self.source.left_delimiter or "{{"
        right = self.source.right_delimiter or "}}"
        try:
            return parse(text, functions, left, right)
        except GoSyntaxError as error:
            raise TemplateError(self._label, error.line, error.text) from error

    def lint(self) -> list[TemplateError]:
        """Return the template errors that can be found without data."""
        from pyconsul_template.ctmpl.lint import find_errors

        functions = FunctionTable(self._environment)
        unavailable = {
            name: function.apply.reason
            for name, function in functions.items()
            if isinstance(function.apply, UnavailableFunction)
        }
        errors = find_errors(self._parsed(self._text(_decode), functions), unavailable)
        return [TemplateError(self._label, *error) for error in errors]

    def _compiled(self, functions: Mapping[str, Function]) -> Program:
        text, source = self._text(_decode), self.source
        strict = source.error_on_missing_key
        # Cached because a template is compiled once for validation and again to run.
        key = text, source.left_delimiter, source.right_delimiter, strict
        known = _programs.get(key)
        if known is not None:
            return known
        tree = self._parsed(text, functions)
        try:
            program = compile_tree(tree, functions, strict=strict)
        except (RecursionError, SyntaxError, MemoryError) as error:
            raise TemplateError(self._label, 1, f"too complex: {error}") from error
        while len(_programs) >= PROGRAMS_MAX:
            del _programs[next(iter(_programs))]
        _programs[key] = program
        return program

    def _loaded(
        self, program: Program, functions: Mapping[str, Function]
    ) -> dict[str, Callable[..., None]]:
        calls = program.calls.items()
        names: dict[str, Any] = {
            **program.constants,
            **{
                own: self._callable(functions[name], count)
                for own, (name, count) in calls
            },
            "V": self._modifications.known,
            "UV": self._modifications.mark_unknown,
            "UA": self._modifications.mark_all_unknown,
            "US": self._environment.scratch().mark_unknown,
            "T": self._call,
            "M": call_method,
            "X": _fail,
            **{own: {} for own in program.loops},
            "B": self._blocks.stale_items,
            "R": self._elements,
            "S": self._count_iterations,
            "N": self._iteration_count,
            "R2": self._pairs,
            "str": str,
            "int": int,
            "__builtins__": {},
        }
        # The code was generated from the syntax tree and contains no template text.
        for code in program.codes:
            exec(code, names)
        return {name: names[python] for name, python in program.bodies.items()}

    def _callable(self, function: Function, count: int) -> Callable[..., Any]:
        call = checked_call(function, count)
        if any(name == "secret" for name, _ in self._program.calls.values()):
            from pyconsul_template.ctmpl.library.secret_fields import rejecting_missing

            call = rejecting_missing(function.name, call, self._lookups)
        if not self._program.modifies_maps:
            return call
        if getattr(function.apply, "__self__", None) is self._lookups:
            return self._modifications.lookup(call)
        return self._modifications.sprig(function.name, call)

    def _evaluate(self, variables: Mapping[str, Any]) -> str:
        self._iterations = self._calls = 0
        self._blocks.begin()
        self._environment.begin()
        self._environment.generated.begin(variables.get("item"))
        pieces: list[str] = []
        self._bodies[""](variables.get("item"), pieces.append, pieces.extend)
        return joined(pieces)

    def _queued_writes(self) -> list[Write]:
        return self._environment.writes

    def _template_error(self, error: Exception) -> TemplateError:
        place = self._program.position(error.__traceback__)
        text = str(error) or type(error).__name__
        if isinstance(error, UnboundLocalError):
            text = "undefined variable"
        elif isinstance(error, RecursionError):
            text = "nested too deeply"
        elif not isinstance(error, GoExecError):
            text = f"{type(error).__name__}: {text}"
        if place is None:
            return self._lookups.error(error, self._label, None, text)
        at = f" at <{place.text}>" if place.text else ""
        text = f'executing "{place.definition}"{at}: {text}'
        return self._lookups.error(error, self._label, place.line, text)

    # Callbacks for the compiled code

    def _call(
        self,
        name: str,
        value: Any,
        append: Callable[[str], None],
        extend: Callable[[Sequence[str]], None],
    ) -> None:
        body = self._bodies.get(name)
        if body is None or not name:
            raise GoExecError(f'template "{name}" not defined')
        if self._calls >= CALLS_MAX:
            raise GoExecError(f"exceeded maximum template depth ({CALLS_MAX})")
        self._count_iterations(1)
        self._calls += 1
        try:
            body(value, append, extend)
        finally:
            self._calls -= 1

    def _execute(self, name: str, value: Any) -> str:
        """Render a ``define`` block to a string, for ``executeTemplate``."""
        pieces: list[str] = []
        self._call(name, value, pieces.append, pieces.extend)
        return joined(pieces)

    def _count_iterations(self, iterations: int) -> None:
        self._iterations += iterations
        if self._iterations > ITERATIONS_MAX:
            raise GoExecError(f"over {ITERATIONS_MAX} loop iterations")

    def _iteration_count(self) -> int:
        return self._iterations

    def _elements(self, value: Any) -> Sequence[Any]:
        items: Sequence[Any] = value if value.__class__ is list else elements(value)
        self._iterations += len(items)
        if self._iterations > ITERATIONS_MAX:
            self._count_iterations(0)
        return items

    def _pairs(self, value: Any) -> Sequence[tuple[Any, Any]]:
        items = pairs(value)
        self._count_iterations(len(items))
        return items


def _decode(data: bytes) -> str:
    # Reject UTF-16 without a BOM, in which no action would be recognized.
    errors = "strict" if b"\0" in data[:2] else "surrogateescape"
    return decoded(data, errors, keep_ends=True)


def _fail(text: str) -> Any:
    raise GoExecError(text)
