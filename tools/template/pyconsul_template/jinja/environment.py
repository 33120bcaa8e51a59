"""The sandboxed Jinja2 environment, on which the compiled templates run."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from types import BuiltinMethodType
from typing import Any, cast

from jinja2 import (
    StrictUndefined,
    TemplateRuntimeError,
    TemplateSyntaxError,
    Undefined,
    UndefinedError,
    nodes,
)
from jinja2.bccache import Bucket, BytecodeCache
from jinja2.environment import TemplateModule
from jinja2.runtime import Context, Macro
from jinja2.sandbox import SandboxedEnvironment
from jinja2.utils import missing
from msgspec import Struct

from pyconsul_template.data.block_cache import BlockCache
from pyconsul_template.data.lookup_types import RecordType
from pyconsul_template.data.lookups import QueryTracker
from pyconsul_template.data.modifications import Modifications
from pyconsul_template.data.pending import PENDING, NotReady, Pending, joined
from pyconsul_template.data.records import Row, spellings
from pyconsul_template.data.vault_records import SecretFields
from pyconsul_template.functions.helpers import to_json
from pyconsul_template.jinja import builtins, header
from pyconsul_template.jinja.compiler import FIELDS, RECORDS, TemplateCompiler
from pyconsul_template.jinja.effects import MODIFYING_METHODS, walk
from pyconsul_template.jinja.functions import (
    CallRequired,
    TemplateFunctions,
    not_called_error,
)
from pyconsul_template.jinja.hints import variable_hint
from pyconsul_template.jinja.loop_cache import LoopCache

COMPILED_MAX = 64
"""Maximum number of compiled templates in the cache, which is keyed by their text."""
_PRINTABLE_TYPES = frozenset((*RECORDS, Pending, str, int, float, bool))
"""Common types that are safe to print; values of other types go through
``printable``.
"""

_WITHOUT_VALUE = (Undefined, Pending)
_SPELLINGS = {kind: spellings(kind) for kind in RECORDS}


class _MissingField(Undefined):
    """A secret's missing field, which can be tested but must not print as empty."""

    __slots__ = ()

    def __str__(self) -> str:
        self._fail_with_undefined_error()


class Missing(StrictUndefined):
    """Jinja2's undefined value for a missing name or key; using it raises an error."""

    __slots__ = ()

    @property
    def _undefined_message(self) -> str:
        is_variable = self._undefined_obj is missing and not self._undefined_hint
        hint = variable_hint(str(self._undefined_name)) if is_variable else ""
        return super()._undefined_message + hint

    @property
    def is_denied(self) -> bool:
        """Whether the attribute exists but the sandbox denies access to it."""
        return self._undefined_exception is not UndefinedError

    def softened(self) -> Undefined:
        """Return an undefined value that renders as empty text instead of raising an
        error.

        If the sandbox denied access to the value, this method returns ``self``, so
        using the value still raises an error.
        """
        if self.is_denied:
            return self
        if isinstance(self._undefined_obj, SecretFields):
            return _MissingField(f'map has no entry for key "{self._undefined_name}"')
        return Undefined(
            self._undefined_hint, self._undefined_obj, self._undefined_name
        )


def _below(value: Undefined | Pending) -> Undefined | Pending:
    """Return an attribute of an undefined value, which ``default`` can replace."""
    if isinstance(value, Pending) or type(value) is Missing:
        return value
    return Missing(value._undefined_message)  # pyright: ignore[reportPrivateUsage]


def _add(left: Any, right: Any) -> Any:
    """Add two values. Tags are tuples, which Python does not add to lists."""
    if {left.__class__, right.__class__} in ({list, tuple}, {list, Row}):
        return [*left, *right]
    return left + right


def _fields(value: object) -> Any:
    """Convert a record for Jinja2's ``tojson``, with the field names of ``to_json``."""
    if not isinstance(value, Struct):
        kind = type(value).__name__
        raise TypeError(f"Object of type {kind} is not JSON serializable")
    return json.loads(to_json(value))


class _MemoryBytecodeCache(BytecodeCache):
    """An in-memory bytecode cache, so validation and rendering compile only once."""

    def __init__(self, options: str) -> None:
        self._options = options

    def load_bytecode(self, bucket: Bucket) -> None:
        """Load the cached code for identical template text, if there is any."""
        bucket.code = _compiled.get((self._options, bucket.key, bucket.checksum))

    def dump_bytecode(self, bucket: Bucket) -> None:
        """Cache the code, evicting the oldest entry if the cache is full."""
        while len(_compiled) >= COMPILED_MAX:
            del _compiled[next(iter(_compiled))]
        assert bucket.code is not None
        _compiled[self._options, bucket.key, bucket.checksum] = bucket.code


_compiled: dict[tuple[str, str, str], Any] = {}


class _Context(Context):
    """The variables of a render, which can shadow the template's functions."""

    def resolve_or_missing(self, key: str) -> Any:
        """Return a variable, or else a function, or else ``missing``."""
        if key in self.vars:
            return self.vars[key]
        if key in self.parent:
            return self.parent[key]
        functions = cast("TemplateEnvironment", self.environment).functions
        return functions.find(key, missing)


class TemplateEnvironment(SandboxedEnvironment):
    """The sandboxed Jinja2 environment in which one template runs.

    If ``is_lenient`` is set, a missing attribute or map key renders as empty text
    instead of raising an error.
    """

    code_generator_class = TemplateCompiler
    context_class = _Context
    intercepted_binops = frozenset("+")
    concat = staticmethod(joined)  # pyright: ignore[reportAssignmentType]
    pending = PENDING
    is_lenient = True
    texts = _PRINTABLE_TYPES

    def __init__(
        self,
        tracker: QueryTracker,
        functions: TemplateFunctions,
        modifications: Modifications,
        modifies_outer_values: Callable[[], bool],
        **options: Any,
    ) -> None:
        """Create the environment; ``options`` are passed to Jinja2."""
        super().__init__(
            undefined=Missing,
            bytecode_cache=_MemoryBytecodeCache(repr(options)),
            # The optimizer would run a lookup such as `'a' | key` at compile time.
            optimized=False,
            auto_reload=False,
            extensions=["jinja2.ext.do", "jinja2.ext.loopcontrols"],
            **options,
        )
        self.filters.update(builtins.FILTERS)
        self.tests.update(builtins.TESTS)
        self.binop_table["+"] = _add
        self.policies["json.dumps_kwargs"] = {"sort_keys": True, "default": _fields}
        self._tracker = tracker
        self._modifies_outer_values = modifies_outer_values
        self.modifications = modifications
        self.blocks = BlockCache(tracker)
        self.loop_cache = LoopCache()
        """The cached output of loops over lookups."""
        self.functions = functions
        self.globals.clear()  # ``functions`` has Jinja2's own functions.
        self.own = functions.ids
        """The ``id()`` values of trusted functions that bypass the sandbox's call
        check.
        """

    def begin(self) -> None:
        """Start a render, in which each imported file runs again."""
        self.blocks.begin()
        for template in self.cache.values() if self.cache else ():
            template._module = None  # pyright: ignore[reportPrivateUsage]

    def _parse(
        self, source: str, name: str | None, filename: str | None
    ) -> nodes.Template:
        if not source.startswith(header.PREFIX):
            return super()._parse(source, name, filename)
        try:
            tree = super()._parse(source.partition("\n")[2], name, filename)
        except TemplateSyntaxError as error:
            error.lineno += 1
            raise
        for node in walk([tree]):
            node.lineno = (node.lineno or 0) + 1
        return tree

    def skipped_errors(self) -> tuple[type[BaseException], ...]:
        """Return the exceptions with which a statement reports pending data."""
        # Python's own functions reject the placeholder with a TypeError.
        return (NotReady, TypeError) if self._tracker.is_incomplete() else ()

    def skip_other_code(self) -> None:
        """Record that a call of a macro, a block or an included file was skipped."""
        if self._modifies_outer_values():
            self.modifications.mark_all_unknown()

    def mark_unknown(self, value: object) -> None:
        """Record that a statement which can modify a variable's value was skipped."""
        if isinstance(value, TemplateModule):
            self.modifications.mark_unknown(*vars(value).values())
        elif value is not missing:
            self.modifications.mark_unknown(value)

    def printable(self, value: Any, hides_none: bool) -> str:
        """Convert a value to the text of the template's output."""
        self._check_printable(value)
        return "" if value is None and hides_none else str(value)

    def _check_printable(self, value: Any) -> None:
        """Reject iterators, functions and objects that print as a memory address."""
        kind = cast("type[Any]", type(value))
        if isinstance(value, _WITHOUT_VALUE):
            return
        if isinstance(value, Iterator):
            raise TemplateRuntimeError(
                "cannot print an iterator: add | list, or | join(',')"
            )
        if callable(value):
            name = value.name if isinstance(value, Macro) else None
            raise not_called_error(name or getattr(value, "__name__", "this"))
        if kind.__str__ is object.__str__ and kind.__repr__ is object.__repr__:
            raise TemplateRuntimeError(f"cannot print a {kind.__name__}")
        if issubclass(kind, (list, tuple, dict)):
            members: Iterable[Any] = value.values() if issubclass(kind, dict) else value
            for item in members:
                if callable(item) or isinstance(item, Iterator):
                    self._check_printable(item)

    def call(
        __self,  # pyright: ignore[reportSelfClsParameterName]
        __context: Context,
        __obj: Any,
        *args: Any,
        _loop_vars: Any = None,
        _block_vars: Any = None,
        **kwargs: Any,
    ) -> Any:
        """Call a function from a template; trusted functions skip the sandbox check.

        ``_loop_vars`` and ``_block_vars`` are passed on for Jinja2's context functions.
        """
        if id(__obj) in __self.own:
            return __obj(*args, **kwargs)
        if __obj is PENDING:
            return PENDING
        kwargs.pop("_is_optional", None)  # The template has its own macro `key`.
        if type(__obj) is BuiltinMethodType and __obj.__name__ in MODIFYING_METHODS:
            __self.modifications.before_change(__obj.__self__)
        if _loop_vars is not None:
            kwargs["_loop_vars"] = _loop_vars
        if _block_vars is not None:
            kwargs["_block_vars"] = _block_vars
        return super().call(__context, __obj, *args, **kwargs)

    def getattr(self, obj: Any, attribute: str) -> Any:
        """Return an attribute or item, or an undefined value if it is missing."""
        kind = cast("type[Any]", type(obj))
        fields = _SPELLINGS.get(kind)
        if fields is None and isinstance(obj, Struct):
            fields = _SPELLINGS[kind] = spellings(kind)
        if fields is not None:
            field = fields.get(attribute)
            if field is not None:
                return getattr(obj, field)
        if isinstance(obj, CallRequired):
            raise not_called_error(obj.__name__)
        if self.modifications.has_unknown:
            obj = self.modifications.known(obj)
        if isinstance(obj, _WITHOUT_VALUE):
            return _below(obj)
        value = super().getattr(obj, attribute)
        if type(value) is not Missing:
            return self.modifications.known(value)
        if fields is not None and not value.is_denied:
            return Missing(RecordType(kind, is_list=False).field_error(attribute))
        return self._softened(value)

    def getitem(self, obj: Any, argument: Any) -> Any:
        """Return an item or attribute, or an undefined value if it is missing."""
        if isinstance(obj, Struct) and isinstance(argument, str):
            return self.getattr(obj, argument)
        if argument is PENDING:
            return PENDING
        if isinstance(obj, _WITHOUT_VALUE):
            return _below(obj)
        value = self.modifications.known(super().getitem(obj, argument))
        return self._softened(value) if type(value) is Missing else value

    def _softened(self, value: Missing) -> Undefined:
        return value.softened() if self.is_lenient else value


for _name, (_, _kinds) in FIELDS.items():
    setattr(TemplateEnvironment, f"kinds_of_{_name}", _kinds)
