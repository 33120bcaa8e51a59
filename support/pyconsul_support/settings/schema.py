"""A lightweight schema for the tools' HCL 1, JSON, TOML and YAML configuration.

A :class:`Block` declares its keys, each with a parser, a default and a description::

    class Retry(Block):
        backoff = field(duration, "250ms", "Delay before the first retry.")

    values = read(["tool.hcl"], Retry.keys)
    Retry(values).backoff

``commandline.py`` also turns each key into a flag named after its path, so ``consul {
retry { backoff } }`` becomes ``-consul-retry-backoff``. Pass ``flag=`` to choose
another name, or ``flag=""`` for no flag. Repeatable blocks have no flags.

Until they are wrapped in a ``Block``, values are dicts that contain only the keys that
were set, so that files, environment and flags can be merged. Later scalars override
earlier ones, unless the key declares another rule from ``meanings.py``, and ``Many``
blocks are appended. This module avoids msgspec, whose import would use half of the
startup time budget.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, ClassVar, Self

from pyconsul_support.errors import SettingsError
from pyconsul_support.formats.govalues import parse_bool
from pyconsul_support.secrecy import Secrecy
from pyconsul_support.system.text_file import read_text

from . import config_files, meanings
from .meanings import LITERAL, UNSET
from .values import BareSeconds, Choice
from .values import as_list as as_list
from .values import boolean as boolean
from .values import catchable_signal as catchable_signal
from .values import duration as duration
from .values import integer as integer
from .values import number as number
from .values import one_of as one_of
from .values import signal_name as signal_name
from .values import strings as strings
from .values import text as text
from .values import wait_times as wait_times
from .values import words as words

if TYPE_CHECKING:
    from .meanings import Merge

    Values = dict[str, Any]
    """The configuration values that were explicitly set, as a dict by key name.

    A nested block is a dict, and a repeated block is a list.
    """
    Offers = str | tuple[str, ...]
    """The shell completion suggestions for a setting's value.

    This is either a tuple of values or the name of a source in ``completion.py``.
    """
    Scalar = Callable[[object], Any]
    Schema = dict[str, "Scalar | Blocks"]
    Arrange = Callable[[Values, str, str], Values]
    """A function that normalizes a file's raw values before they are validated.

    It is called with the values, the file's text and the file's name.
    """

MAX_FILES = 1000


class Entry:
    """The base class of the items in a configuration schema: keys and nested blocks."""

    flag: str | None = None
    """The flag name; ``None`` derives it from the path, and ``""`` means no flag."""
    group: str = ""
    """The help section of the flag; ``""`` means the enclosing block's section."""


class Key(Entry):
    """A schema entry for a key that holds a value instead of a nested block.

    ``default`` is written as in a configuration file, such as ``"250ms"``.
    ``meanings.py`` describes ``zero`` and ``merge``.
    """

    def __init__(
        self,
        read: Scalar,
        default: object,
        text: str = "",
        offers: Offers = (),
        secrecy: Secrecy = Secrecy.PUBLIC,
        zero: object = LITERAL,
        merge: Merge = meanings.replace,
    ) -> None:
        self.read, self.zero, self.merge = read, zero, merge
        self.secrecy = Secrecy.COMMAND if read is words else secrecy
        """The part of the value that errors and logs must not show."""
        self.offers = read.known if isinstance(read, Choice) else offers
        self.default: object = None if default is None else read(default)
        self.text = text
        """The key's description, used in help and generated documentation."""
        if default:
            subject = str(default).lower() if default is True else str(default)
            self.text += f" The default is {subject}."

    def __call__(self, value: object) -> Any:
        """Parse a raw value; raise ValueError with the reason if it is invalid."""
        return self.read(value)

    def is_unset(self, value: object) -> bool:
        """Return whether a parsed value counts as not given."""
        return self.zero is UNSET and meanings.is_zero(value)

    def to_attribute(self, value: object) -> object:
        """Return a parsed value, or the value that its zero stands for."""
        is_replaced = self.zero not in (LITERAL, UNSET) and meanings.is_zero(value)
        return self.zero if is_replaced else value


class Blocks(Entry):
    """The base class of schema entries that declare a nested configuration block.

    ``kind`` defines the nested block's keys, as a ``Block`` subclass or a schema dict.
    """

    def __init__(self, kind: Schema | type[Block], default: object = None) -> None:
        self.schema = kind.keys if isinstance(kind, type) else kind
        self.kind: Any = kind if isinstance(kind, type) else dict
        self.default = default

    def to_attribute(self, value: Any) -> Any:
        """Convert a nested block's validated values to a :class:`Block` object."""
        return self.kind(value)


class One(Blocks):
    """A schema entry for a single nested block.

    If the block occurs several times, the occurrences are merged.
    """


class Many(Blocks):
    """A schema entry for a nested block that can be repeated to form a list."""

    def to_attribute(self, value: Any) -> Any:
        """Convert a repeated block's validated values to ``Block`` objects."""
        return [self.kind(block) for block in value]


class Named(Blocks):
    """A schema entry for labelled blocks, such as ``notify "name" {}``."""

    def to_attribute(self, value: Any) -> Any:
        """Convert labelled blocks' validated values to ``Block`` objects by label."""
        return {name: self.kind(block) for name, block in value.items()}


class Block:
    """The base class of configuration blocks, which expose each key as an attribute.

    An attribute has the configured value, or the key's default if it was not set.
    """

    # The slot keeps ``given`` out of ``vars``, which callers use to compare blocks.
    __slots__ = ("__dict__", "given")
    keys: ClassVar[Schema] = {}

    def __init_subclass__(cls, group: str = "", empty: object = LITERAL) -> None:
        """Collect a subclass's configuration keys in its class attribute ``keys``.

        Inherited keys are included. A key that overrides an inherited key keeps the
        inherited command-line flag, unless it declares its own. ``group`` is the
        section of the command's help in which the subclass's flags are listed.
        ``empty`` declares ``zero`` for all of the subclass's strings.
        """
        own = {
            name: at for name, at in vars(cls).items() if isinstance(at, Key | Blocks)
        }
        for name, at in own.items():
            old = cls.keys.get(name)
            if isinstance(old, Entry):
                at.flag = old.flag if at.flag is None else at.flag
                at.group = at.group or old.group
            at.group = at.group or group
            if isinstance(at, Key) and at.read is text and at.zero is LITERAL:
                at.zero = empty
        cls.keys = cls.keys | own

    def __init__(self, values: Values | None = None) -> None:
        values = without_unset(values, self.keys) if values else {}
        self.given = frozenset(values)
        """The keys that the configuration has set."""
        for name, at in self.keys.items():
            value: Any = values.get(name, getattr(at, "default", None))
            if isinstance(at, Key) or (isinstance(at, Blocks) and name in values):
                value = at.to_attribute(value)
            setattr(self, name, value)

    def with_changes(self, **changes: object) -> Self:
        """Return a copy of the block with the given attributes changed."""
        result = type(self)()
        vars(result).update(vars(self) | changes)
        result.given = self.given.union(changes)
        return result

    def with_defaults(self, **defaults: object) -> Self:
        """Return a copy of the block with these values for the keys that are unset."""
        unset = {key: defaults[key] for key in defaults.keys() - self.given}
        return self.with_changes(**unset)


def field[T](
    read: Callable[[object], T],
    default: object,
    text: str = "",
    *,
    flag: str | None = None,
    group: str = "",
    offers: Offers = (),
    secrecy: Secrecy = Secrecy.PUBLIC,
    zero: object = LITERAL,
    merge: Merge = meanings.replace,
) -> T:
    """Declare a configuration key of a :class:`Block`.

    ``read`` parses the value, and ``text`` is the key's description. ``default`` is
    written as in a configuration file, such as ``"250ms"``.

    ``flag`` overrides the name of the key's command-line flag, ``group`` is the flag's
    section in the help, and ``offers`` supplies its shell completions. ``secrecy`` is
    the secret part of the value; a key that ``words`` parses is always a command.
    ``meanings.py`` describes ``zero`` and ``merge``.
    """
    return _marked(Key(read, default, text, offers, secrecy, zero, merge), flag, group)


def maybe[T](
    read: Callable[[object], T],
    text: str = "",
    *,
    flag: str | None = None,
    group: str = "",
    offers: Offers = (),
    secrecy: Secrecy = Secrecy.PUBLIC,
    zero: object = LITERAL,
) -> T | None:
    """Declare an optional configuration key, whose value is ``None`` if it is not set.

    The arguments are those of ``field``.
    """
    return _marked(Key(read, None, text, offers, secrecy, zero), flag, group)


def nested[B: "Block"](kind: type[B], *, flag: str | None = None, group: str = "") -> B:
    """Declare a single nested configuration block of the ``Block`` class ``kind``.

    If the configuration omits the block, all of its keys have their defaults.
    """
    return _marked(One(kind, kind()), flag, group)


def maybe_nested[B: "Block"](
    kind: type[B], *, flag: str | None = None, group: str = ""
) -> B | None:
    """Declare an optional nested block, whose value is ``None`` if it is not set."""
    return _marked(One(kind), flag, group)


def _marked(entry: Entry, flag: str | None, group: str) -> Any:
    entry.flag, entry.group = flag, group
    return entry


def many[B: "Block"](kind: type[B]) -> list[B]:
    """Declare a nested block that can be repeated."""
    entry: Any = Many(kind, [])
    return entry


def named[B: "Block"](kind: type[B]) -> dict[str, B]:
    """Declare a nested configuration block with a label, such as ``notify "name" {}``.

    The attribute's value is a dict that maps each label to an instance of ``kind``.
    """
    entry: Any = Named(kind, {})
    return entry


def keep_raw_values(values: Values, text: str, name: str) -> Values:
    """Return a configuration file's parsed ``values`` unchanged.

    Functions that read configuration files accept a callback that normalizes each
    file's values before they are validated. This function is the default callback.
    """
    return values


def _ignore(_message: str) -> None:
    pass


def read(
    paths: list[str], schema: Schema, arrange: Arrange = keep_raw_values
) -> Values:
    """Read and merge configuration files and directories; later files take precedence.

    Directories are walked in lexical order, and symbolic links are followed. Raises
    SettingsError with the file, line and key of any problem.

    The callback ``arrange`` can normalize each file's values before they are validated
    against ``schema``.
    """
    merged: Values = {}
    for count, path in enumerate(expand(paths, schema, arrange)):
        if count >= MAX_FILES:
            raise SettingsError(f"more than {MAX_FILES} configuration files")
        values = load_text(read_text(path), schema, path, arrange)
        merged = merge(merged, values, schema)
    return merged


def load_text(
    text: str, schema: Schema, name: str, arrange: Arrange = keep_raw_values
) -> Values:
    """Parse and validate configuration text.

    ``name`` selects the format by its extension, and identifies the source in errors.
    """
    values = _lower_keys(parse(text, name), schema)
    # Blocks that ``arrange`` moves are under a known key only afterwards.
    values = _lower_keys(arrange(values, text, name), schema)
    return check(values, schema, name, text=text)


def with_lower_keys(values: Values, names: Collection[str]) -> Values:
    """Copy ``values``, with the keys that match one of ``names`` in lower case."""
    return {
        key.lower() if str(key).lower() in names else key: value
        for key, value in values.items()
    }


def _lower_keys(value: Any, schema: Schema, *, has_labels: bool = False) -> Any:
    """Return raw configuration values with the known keys converted to lower case.

    For example, ``Log_Level`` becomes ``log_level``. HashiCorp's tools match keys
    case-insensitively.

    ``has_labels`` means that the top-level keys of ``value`` are block labels, which
    keep their case.
    """
    raw: Any = value
    if isinstance(value, list):
        return [_lower_keys(part, schema, has_labels=has_labels) for part in raw]
    if not isinstance(value, dict):
        return value
    if has_labels:
        return {label: _lower_keys(part, schema) for label, part in raw.items()}
    lowered: Values = {}
    for given, item in raw.items():
        key = str(given).lower() if str(given).lower() in schema else given
        at = schema.get(key)
        if isinstance(at, Blocks):
            item = _lower_keys(item, at.schema, has_labels=isinstance(at, Named))
            item = [*as_list(lowered[key]), *as_list(item)] if key in lowered else item
        lowered[key] = item
    return lowered


def check(
    values: Values, schema: Schema, name: str, where: str = "", *, text: str = ""
) -> Values:
    """Validate raw configuration ``values`` against ``schema``; return them parsed.

    Raises SettingsError if a key is unknown or its value is invalid. The other
    arguments serve only the error message: ``name`` is the file's name, ``where`` is
    the dotted path of the enclosing block, and ``text`` is the file's content, in which
    the key's line number is looked up.
    """
    if unknown := sorted(set(values) - set(schema)):
        line = _line_of(text, unknown[0])
        raise SettingsError(f"{name}{line}: {_invalid(unknown, schema, where)}")
    checked: Values = {}
    for key, value in values.items():
        at, key_path = schema[key], f"{where}.{key}" if where else key
        if isinstance(at, Blocks):
            checked[key] = _blocks(value, at, name, key_path, text)
            continue
        try:
            checked[key] = _parse(at, key, value)
        except ValueError as error:
            line = _line_of(text, key)
            raise SettingsError(f"{name}{line}: {key_path}: {error}") from error
    return checked


def _parse(parser: Scalar, key: str, value: object) -> Any:
    """Parse a key's value, which can contain references to variables and files."""
    with suppress(ValueError):
        return parser(value)  # A value that is valid as it is keeps its meaning.
    from pyconsul_support.system import secret_sources

    is_file = isinstance(parser, Key) and parser.offers == "files"
    as_path = is_file or secret_sources.is_path_setting(key)
    return parser(secret_sources.SecretReader().read_all(value, as_path=as_path))


def _blocks(value: object, at: Blocks, name: str, key_path: str, text: str) -> Any:
    """Validate the raw ``value`` of a nested configuration block, and return it parsed.

    ``at`` is the block's schema entry. For error messages, ``name`` is the file's name,
    ``key_path`` is the block's dotted path, and ``text`` is the file's content.
    """
    parts: list[Any] = as_list(value)
    if not all(isinstance(part, dict) for part in parts):
        key = key_path.rpartition(".")[2]
        wanted = f"{key_path}: expected a block: {key} {{ ... }}"
        raise SettingsError(f"{name}{_line_of(text, key)}: {wanted}")
    if isinstance(at, Many):
        key_paths = [f"{key_path}[{number}]" for number in range(len(parts))]
        key_paths = key_paths if isinstance(value, list) else [key_path]
        both = zip(parts, key_paths, strict=True)
        return [check(part, at.schema, name, path, text=text) for part, path in both]
    merged: Values = {}
    for part in parts:
        schema = _by_name(part, at) if isinstance(at, Named) else at.schema
        merged = merge(merged, check(part, schema, name, key_path, text=text), schema)
    return merged


def _by_name(names: Values, at: Named) -> Schema:
    return dict.fromkeys(names, One(at.schema))


def _invalid(unknown: list[str], schema: Schema, where: str) -> str:
    """Return the error message for unknown keys, with a suggestion if one is close."""
    import re
    from difflib import get_close_matches

    from pyconsul_support.secret_values import quotable

    unknown = [quotable(str(key)) for key in unknown]
    key_path = re.sub(r"\[\d+\]", "", where)
    close = get_close_matches(unknown[0], schema, 1)
    hint = f" (did you mean {close[0]}?)" if close else ""
    subject = f"'{key_path}' has" if where else "the settings have"
    inside = f" in {key_path}" if where else ""
    return (
        f"{subject} invalid keys: {', '.join(unknown)}: "
        f"unknown field `{unknown[0]}`{inside}{hint}"
    )


def _line_of(text: str, key: str) -> str:
    """Return ``:LINE``, where LINE is the number of the first line that contains
    ``key``.

    Return ``""`` if the key does not occur in ``text``.
    """
    if not text:
        return ""
    import re

    match = re.search(
        rf'^[^#\n]*?"?\b{re.escape(key)}\b"?\s*[=:{{"]', text, re.M | re.I
    )
    return "" if match is None else f":{text.count(chr(10), 0, match.end()) + 1}"


def merge(left: Values, right: Values, schema: Schema) -> Values:
    """Merge two sets of values, with ``right`` taking precedence."""
    merged = left | right
    for key in filter(left.__contains__, right):
        at, earlier, later = schema[key], left[key], right[key]
        if isinstance(at, Many):
            merged[key] = [*earlier, *later]
        elif isinstance(at, Blocks):
            inner = _by_name(later, at) if isinstance(at, Named) else at.schema
            merged[key] = merge(earlier, later, inner)
        elif isinstance(at, Key):
            merged[key] = at.merge(earlier, later)
    return merged


def key_at(schema: Schema, path: str) -> Key:
    """Return the schema's key at a dotted path such as ``a.b.c``."""
    *parents, last = path.split(".")
    for parent in parents:
        inner = schema[parent]
        assert isinstance(inner, Blocks)
        schema = inner.schema
    key = schema[last]
    assert isinstance(key, Key)
    return key


def flagged(
    schema: Schema, path: str = "", group: str = ""
) -> Iterator[tuple[str, str, Key, str]]:
    """Yield ``(flag name, key path, key, help section)`` for each key with a flag."""
    for name, at in schema.items():
        if not isinstance(at, Entry) or at.flag == "":
            continue
        key_path = f"{path}.{name}" if path else name
        if isinstance(at, One):
            yield from flagged(at.schema, key_path, at.group or group)
        elif isinstance(at, Key):
            whole = at.flag or key_path.replace(".", "-").replace("_", "-")
            yield whole, key_path, at, at.group or group


def put(values: Values, path: str, value: object) -> None:
    """Set the value at a dotted path such as ``a.b.c``, creating parent dicts."""
    *parents, last = path.split(".")
    for parent in parents:
        values = values.setdefault(parent, {})
    values[last] = value


def get(values: Values, path: str, default: Any = None) -> Any:
    """Return the value at a dotted path such as ``a.b.c``, or ``default``."""
    value: Any = values
    for part in path.split("."):
        if part not in value:
            return default
        value = value[part]
    return value


def bare_numbers(values: Values, where: str = "") -> Iterator[tuple[str, float]]:
    """Yield the path and value of each nonzero duration that has no unit."""
    for key, value in values.items():
        key_path = f"{where}.{key}" if where else key
        items: list[Any] = [*value] if isinstance(value, tuple | list) else [value]
        bare = [time for time in items if isinstance(time, BareSeconds) and time]
        if bare:
            yield key_path, bare[0]
        for at, item in enumerate(items):
            if isinstance(item, dict):
                listed = f"{key_path}[{at}]" if isinstance(value, list) else key_path
                yield from bare_numbers(item, listed)  # pyright: ignore[reportUnknownArgumentType]


def expand(
    paths: Iterable[str],
    schema: Schema,
    arrange: Arrange = keep_raw_values,
    warn: Callable[[str], object] = _ignore,
    *,
    walk: Callable[[str], Iterable[str]] = config_files.walk,
    is_required: Callable[[str], bool] = config_files.must_be_valid,
) -> list[str]:
    """Return ``paths`` with each directory replaced by its configuration files.

    ``walk`` lists a directory's files. A file is always included if
    ``is_required(path)`` is true. Other files, such as ``app.conf``, are included only
    if they are valid under ``schema`` after ``arrange`` has normalized their values.
    ``warn`` is called with a message for each file that is skipped.
    """

    def is_valid(path: str) -> bool:
        try:
            load_text(read_text(path), schema, path, arrange)
        except SettingsError:
            return False
        return True

    files: list[str] = []
    for path in paths:
        if os.path.isdir(path):
            files += config_files.select(walk(path), is_required, is_valid, warn)
        else:
            files.append(path)
    return files


def parse(words: str, name: str) -> Values:
    """Parse the configuration text ``words``, which was read from the file ``name``.

    The extension ``.toml`` selects TOML, and ``.yaml`` or ``.yml`` selects YAML. Any
    other file is parsed as HCL 1 or JSON.
    """
    suffix = os.path.splitext(name)[1].lower()
    if suffix == ".toml":
        import tomllib

        try:
            return tomllib.loads(words)
        except tomllib.TOMLDecodeError as error:
            raise SettingsError(f"{name}: {error}") from error
        except RecursionError as error:
            raise SettingsError(f"{name}: nested too deeply") from error
    if suffix in (".yaml", ".yml"):
        from pyconsul_support.formats.yaml_load import YamlError, parse_yaml

        try:
            values = parse_yaml(words)
        except YamlError as error:
            raise SettingsError(f"{name}: {error}") from error
        if not isinstance(values, dict):
            raise SettingsError(f"{name}: expected a mapping of keys to values")
        return values  # pyright: ignore[reportUnknownVariableType]
    from pyconsul_support.formats.hcl import HclError, loads

    try:
        return loads(words)
    except HclError as error:
        # Turn "At 3:1: ..." into FILE:LINE, which editors can jump to.
        line = str(error).removeprefix("At ").partition(":")[0]
        where = f"{name}:{line}" if line.isdecimal() else name
        raise SettingsError(f"{where}: {error}") from error


def from_environment(
    schema: Schema, variables: Mapping[str, tuple[str, ...]], environ: Mapping[str, str]
) -> Values:
    """Return the values that environment variables set.

    ``variables`` maps each key's path to its variables; the first that is not empty
    wins. ``*_SKIP_VERIFY`` is negated. An invalid boolean is ignored, because it must
    not stop a tool that does not use the key.
    """
    values: Values = {}
    for path, names in variables.items():
        name = next(filter(environ.get, names), "")
        if name and key_at(schema, path).read is boolean:
            with suppress(ValueError):
                is_negated = name.endswith("_SKIP_VERIFY")
                put(values, path, parse_bool(environ[name]) != is_negated)
        elif name:
            put(values, path, environ[name])
    return values


def without_unset(values: Values, schema: Schema) -> Values:
    """Return the configuration values without the zeros that count as not given."""
    kept: Values = {}
    for key, value in values.items():
        at = schema.get(key)
        if isinstance(at, One):
            kept[key] = without_unset(value, at.schema)
        elif not (isinstance(at, Key) and at.is_unset(value)):
            kept[key] = value
    return kept
