"""Settings files of the tools: HCL 1, JSON, TOML or YAML, by a light schema.

A :class:`Block` lists its keys: how each is read, its default and what it is::

    class Retry(Block):
        backoff = field(duration, "250ms", "First pause after an error.")

Each is a flag as well, called after its path: ``consul { retry { backoff } }`` is
``-consul-retry-backoff``. Others give a name of their own, or ``flag=""`` for none.
Blocks that may be repeated have no flags. ``commandline.py`` makes them.

    values = read(["tool.hcl"], Retry.keys)
    Retry(values).backoff

In between, blocks are dicts that hold only what was given, so that files,
environment and flags merge: scalars of the right win, ``Many`` blocks append. No
msgspec here: it would cost half of the start-up budget.
"""

from __future__ import annotations

import os

from ..errors import SettingsError
from ..system.text_file import read_text
from .values import BareSeconds, Choice, as_list
from .values import boolean as boolean
from .values import duration as duration
from .values import integer as integer
from .values import number as number
from .values import one_of as one_of
from .values import own_signal as own_signal
from .values import refused as refused
from .values import signal_name as signal_name
from .values import strings as strings
from .values import text as text
from .values import wait_times as wait_times
from .values import words as words

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any, ClassVar, Self, TypeVar

    T = TypeVar("T")
    B = TypeVar("B", bound="Block")
    Values = dict[str, Any]
    """What was given: by key, blocks as dicts, repeated blocks as lists."""
    Offers = str | tuple[str, ...]
    """What completes a value: words, or the name of a kind in ``completion.py``."""
    Scalar = Callable[[object], Any]
    Schema = dict[str, "Scalar | Blocks"]
    Arrange = Callable[[Values, str, str], Values]
    """Puts raw values in order, of a file with this text and name."""

MAX_FILES = 1000
SUFFIXES = (".hcl", ".json", ".toml", ".yaml", ".yml")
"""Files of a folder that are read; a file named itself may have any."""


class Entry:
    """What a block may hold."""

    flag: str | None = None
    """The name of its flag: ``None`` for that of its path, ``""`` for no flag."""
    group: str = ""
    """The heading in the help that its flag is under; ``""`` for that of the block."""


class Key(Entry):
    """A key with one value; ``default`` is written as in a file."""

    def __init__(
        self, read: Scalar, default: object, text: str = "", offers: Offers = ()
    ) -> None:
        self.read = read
        self.offers = read.known if isinstance(read, Choice) else offers
        self.default = None if default is None else read(default)
        self.text = text
        """What it is, for help and docs."""
        if default:
            said = str(default).lower() if default is True else str(default)
            self.text += f" The default is {said}."

    def __call__(self, value: object) -> Any:
        """Return the value of a file as ours; ValueError says what is wrong."""
        return self.read(value)


class Blocks(Entry):
    """A key for blocks, of a class or of a plain schema."""

    def __init__(self, kind: Schema | type[Block], default: object = None) -> None:
        self.schema = kind.keys if isinstance(kind, type) else kind
        self.kind: Any = kind if isinstance(kind, type) else dict
        self.default = default

    def shown(self, value: Any) -> Any:
        """Return checked values as the attribute of a :class:`Block`."""
        return self.kind(value)


class One(Blocks):
    """A block that is there once; several are merged."""


class Many(Blocks):
    """A block that may be repeated."""

    def shown(self, value: Any) -> Any:
        """Return a list of them."""
        return [self.kind(one) for one in value]


class Named(Blocks):
    """A block that is there once for each name: ``notify "name" {}``."""

    def shown(self, value: Any) -> Any:
        """Return them by name."""
        return {name: self.kind(one) for name, one in value.items()}


class Block:
    """The settings of a schema as attributes: what was given, else the default."""

    keys: ClassVar[Schema] = {}

    def __init_subclass__(cls, group: str = "") -> None:
        """Collect the keys, after those of the base; ``group`` is that of their flags.

        A key that replaces one of the base keeps its flag.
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
        cls.keys = cls.keys | own

    def __init__(self, values: Values | None = None) -> None:
        for name, at in self.keys.items():
            value: Any = getattr(at, "default", None)
            if values and name in values:
                value = values[name]
                value = at.shown(value) if isinstance(at, Blocks) else value
            setattr(self, name, value)

    def having(self, **changes: object) -> Self:
        """Return a copy with other values."""
        made = type(self)()
        vars(made).update(vars(self) | changes)
        return made


def field(
    read: Callable[[object], T],
    default: object,
    text: str = "",
    *,
    flag: str | None = None,
    group: str = "",
    offers: Offers = (),
) -> T:
    """Declare a key of a :class:`Block`; the default is written as in a file."""
    return _marked(Key(read, default, text, offers), flag, group)


def maybe(
    read: Callable[[object], T],
    text: str = "",
    *,
    flag: str | None = None,
    group: str = "",
    offers: Offers = (),
) -> T | None:
    """Declare a key that is ``None`` unless given."""
    return _marked(Key(read, None, text, offers), flag, group)


def one(kind: type[B], *, flag: str | None = None, group: str = "") -> B:
    """Declare a block that has its defaults unless given."""
    return _marked(One(kind, kind()), flag, group)


def maybe_one(kind: type[B], *, flag: str | None = None, group: str = "") -> B | None:
    """Declare a block that is ``None`` unless given."""
    return _marked(One(kind), flag, group)


def _marked(entry: Entry, flag: str | None, group: str) -> Any:
    entry.flag, entry.group = flag, group
    return entry


def many(kind: type[B]) -> list[B]:
    """Declare a block that may be repeated."""
    found: Any = Many(kind, [])
    return found


def named(kind: type[B]) -> dict[str, B]:
    """Declare a block that is there once for each name."""
    found: Any = Named(kind, {})
    return found


def as_they_are(values: Values, text: str, name: str) -> Values:
    """Return the raw values of a file that need no putting in order."""
    return values


def read(paths: list[str], schema: Schema, arrange: Arrange = as_they_are) -> Values:
    """Return the merged settings of files and folders; later ones win.

    A folder is walked in lexical order, symbolic links are not followed.
    Raises SettingsError, which names the file, the line and the key.
    """
    merged: Values = {}
    for count, path in enumerate(_files(paths)):
        if count >= MAX_FILES:
            raise SettingsError(f"more than {MAX_FILES} settings files")
        merged = merge(merged, take(read_text(path), schema, path, arrange), schema)
    return merged


def take(
    text: str, schema: Schema, name: str, arrange: Arrange = as_they_are
) -> Values:
    """Return the settings of a text; ``name`` tells its language, and is in errors."""
    return check(arrange(parse(text, name), text, name), schema, name, text=text)


def check(
    values: Values, schema: Schema, name: str, where: str = "", *, text: str = ""
) -> Values:
    """Return raw values in the shape of the schema; ``name`` is the source.

    Errors name the line of a key that ``text`` has.
    """
    if wrong := sorted(set(values) - set(schema)):
        line = _line_of(text, wrong[0])
        raise SettingsError(f"{name}{line}: {_invalid(wrong, schema, where)}")
    found: Values = {}
    for key, value in values.items():
        at, place = schema[key], f"{where}.{key}" if where else key
        if isinstance(at, Blocks):
            found[key] = _blocks(value, at, name, place, text)
            continue
        try:
            found[key] = at(value)
        except ValueError as error:
            line = _line_of(text, key)
            raise SettingsError(f"{name}{line}: {place}: {error}") from error
    return found


def _blocks(value: object, at: Blocks, name: str, place: str, text: str) -> Any:
    """Return the checked blocks of one key."""
    parts: list[Any] = as_list(value)
    if not all(isinstance(part, dict) for part in parts):
        key = place.rpartition(".")[2]
        wanted = f"{place}: expected a block: {key} {{ ... }}"
        raise SettingsError(f"{name}{_line_of(text, key)}: {wanted}")
    if isinstance(at, Many):
        places = [f"{place}[{number}]" for number in range(len(parts))]
        places = places if isinstance(value, list) else [place]
        both = zip(parts, places, strict=True)
        return [check(part, at.schema, name, one, text=text) for part, one in both]
    found: Values = {}
    for part in parts:
        schema = _by_name(part, at) if isinstance(at, Named) else at.schema
        found = merge(found, check(part, schema, name, place, text=text), schema)
    return found


def _by_name(names: Values, at: Named) -> Schema:
    return dict.fromkeys(names, One(at.schema))


def _invalid(wrong: list[str], schema: Schema, where: str) -> str:
    """Return what is said of keys that a block has not."""
    import re
    from difflib import get_close_matches

    place = re.sub(r"\[\d+\]", "", where)
    close = get_close_matches(wrong[0], schema, 1)
    hint = f" (did you mean {close[0]}?)" if close else ""
    said = f"'{place}' has" if where else "the settings have"
    inside = f" in {place}" if where else ""
    return (
        f"{said} invalid keys: {', '.join(wrong)}: "
        f"unknown field `{wrong[0]}`{inside}{hint}"
    )


def _line_of(text: str, key: str) -> str:
    """Return ``:line`` of a key's first mention, nothing when there is none."""
    if not text:
        return ""
    import re

    found = re.search(rf'^[^#\n]*?"?\b{re.escape(key)}\b"?\s*[=:{{"]', text, re.M)
    return "" if found is None else f":{text.count(chr(10), 0, found.end()) + 1}"


def merge(left: Values, right: Values, schema: Schema) -> Values:
    """Return ``left`` with ``right`` over it."""
    merged = dict(left)
    for key, value in right.items():
        at = schema[key]
        if key not in merged or not isinstance(at, Blocks):
            merged[key] = value
        elif isinstance(at, Many):
            merged[key] = [*merged[key], *value]
        elif isinstance(at, Named):
            merged[key] = merge(
                merged[key], value, dict.fromkeys(value, One(at.schema))
            )
        else:
            merged[key] = merge(merged[key], value, at.schema)
    return merged


def key_at(schema: Schema, path: str) -> Key:
    """Return the key of ``a.b.c``."""
    *parents, last = path.split(".")
    for parent in parents:
        inner = schema[parent]
        assert isinstance(inner, Blocks)
        schema = inner.schema
    found = schema[last]
    assert isinstance(found, Key)
    return found


def flagged(
    schema: Schema, path: str = "", group: str = ""
) -> Iterator[tuple[str, str, Key, str]]:
    """Yield the keys that have a flag: its name, the key's path, the key, the group."""
    for name, at in schema.items():
        if not isinstance(at, Entry) or at.flag == "":
            continue
        place = f"{path}.{name}" if path else name
        if isinstance(at, One):
            yield from flagged(at.schema, place, at.group or group)
        elif isinstance(at, Key):
            whole = at.flag or place.replace(".", "-").replace("_", "-")
            yield whole, place, at, at.group or group


def put(values: Values, path: str, value: object) -> None:
    """Set ``a.b.c`` in nested values."""
    *parents, last = path.split(".")
    for parent in parents:
        values = values.setdefault(parent, {})
    values[last] = value


def get(values: Values, path: str, default: Any = None) -> Any:
    """Return ``a.b.c`` of nested values."""
    found: Any = values
    for part in path.split("."):
        if part not in found:
            return default
        found = found[part]
    return found


def bare_numbers(values: Values, where: str = "") -> Iterator[tuple[str, float]]:
    """Yield the keys of durations without a unit, and their seconds; 0 needs none."""
    for key, value in values.items():
        place = f"{where}.{key}" if where else key
        items: list[Any] = [*value] if isinstance(value, tuple | list) else [value]
        bare = [time for time in items if isinstance(time, BareSeconds) and time]
        if bare:
            yield place, bare[0]
        for at, item in enumerate(items):
            if isinstance(item, dict):
                listed = f"{place}[{at}]" if isinstance(value, list) else place
                yield from bare_numbers(item, listed)  # pyright: ignore[reportUnknownArgumentType]


def _files(paths: list[str]) -> Iterator[str]:
    for path in paths:
        if not os.path.isdir(path):
            yield path
            continue
        for folder, below, names in os.walk(path):
            below.sort()
            for name in sorted(names):
                full = os.path.join(folder, name)
                if name.lower().endswith(SUFFIXES) and not os.path.islink(full):
                    yield full


def parse(words: str, name: str) -> Values:
    """Return the raw values of HCL 1, JSON, or (by ``name``) TOML or YAML text."""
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
        from ..formats.yaml_load import YamlError, parse_yaml

        try:
            values = parse_yaml(words)
        except YamlError as error:
            raise SettingsError(f"{name}: {error}") from error
        if not isinstance(values, dict):
            raise SettingsError(f"{name}: expected keys with values")
        return values  # pyright: ignore[reportUnknownVariableType]
    from ..formats.hcl import HclError, loads

    try:
        return loads(words)
    except HclError as error:
        # "At 3:1: ...": what names a file, an editor opens at the line.
        line = str(error).removeprefix("At ").partition(":")[0]
        where = f"{name}:{line}" if line.isdecimal() else name
        raise SettingsError(f"{where}: {error}") from error
