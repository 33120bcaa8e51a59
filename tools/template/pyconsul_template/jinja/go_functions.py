"""Functions that Jinja2 templates share with Go templates.

Their modules are imported on first call, so other templates do not pay for them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pyconsul_template.ctmpl.writes import Write
    from pyconsul_template.data.result import Written


def to_toml(value: Any) -> str:
    """Return a value as TOML, keys sorted, without the last line break."""
    from pyconsul_template.ctmpl.encode import toml_of

    return toml_of(value)


def parse_yaml(text: str) -> Any:
    """Parse a YAML string; an empty string gives an empty map."""
    from pyconsul_client.formats.yaml_load import parse_yaml

    return parse_yaml(text)


def sockaddr(*texts: str) -> str:
    """Evaluate a go-sockaddr expression."""
    from pyconsul_template.ctmpl.sockaddr import evaluate

    return evaluate(*texts)


def plugin(name: str, *args: Any) -> Any:
    """Return the result of a Python plugin or the output of a program.

    A program runs without a shell, for at most 30 seconds, and whitespace around its
    output is stripped.
    """
    from pyconsul_template.ctmpl.functions import plugin

    return plugin(name, *args)


def dump(value: Any) -> str:
    """Format a value in Go syntax, for debugging."""
    from pyconsul_template.ctmpl.verbs import go_syntax

    return go_syntax(value)


FILTERS: Mapping[str, Callable[..., Any]] = {
    "to_toml": to_toml,
    "parse_yaml": parse_yaml,
    "dump": dump,
}
FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    **FILTERS,
    "sockaddr": sockaddr,
    "plugin": plugin,
}
SPELLINGS = {"toTOML": "to_toml"}
"""consul-template names that ``camel_case`` does not produce."""


class Scratch:
    """A template's key/value store for one render; its setters print nothing."""

    def __init__(self) -> None:
        """Start with an empty store."""
        self._values: dict[str, Any] = {}

    def forget(self) -> None:
        """Clear the store for a new render."""
        self._values.clear()

    def Key(self, key: str) -> bool:
        """Return whether a key was set."""
        return key in self._values

    def Get(self, key: str) -> Any:
        """Return the value stored under ``key``, or ``None`` if there is none."""
        return self._values.get(key)

    def Set(self, key: str, value: Any) -> str:
        """Store ``value`` under ``key``."""
        self._values[key] = value
        return ""

    def SetX(self, key: str, value: Any) -> str:
        """Set a value unless the key exists."""
        self._values.setdefault(key, value)
        return ""

    def MapSet(self, key: str, name: str, value: Any) -> str:
        """Set ``name`` to ``value`` in the map that is stored under ``key``."""
        self._values.setdefault(key, {})[name] = value
        return ""

    def MapSetX(self, key: str, name: str, value: Any) -> str:
        """Set a value in a map unless the name exists."""
        self._values.setdefault(key, {}).setdefault(name, value)
        return ""

    def MapValues(self, key: str) -> list[Any]:
        """Return a map's values sorted by name."""
        found = self._values.get(key, {})
        return [found[name] for name in sorted(found)]


class Writes:
    """Queues ``writeToFile`` calls until a render is complete."""

    def __init__(self, root: Path | None) -> None:
        """Start with an empty queue; files must be under ``root``, unless it is
        ``None``.
        """
        self._root = root
        self._writes: list[Write] = []

    def forget(self) -> None:
        """Clear the queue for a new render."""
        self._writes.clear()

    def write_to_file(self, *args: Any) -> str:
        """Queue a write from ``path user group perms [flags] content``; print
        nothing.
        """
        from pyconsul_template.ctmpl.writes import parse_write

        if len(args) < 5:
            raise TypeError("writeToFile: want path, user, group, perms and content")
        self._writes.append(parse_write([str(arg) for arg in args], self._root))
        return ""

    def commit(self) -> tuple[Written, ...]:
        """Write the queued files and return the changes; raises ``OSError``."""
        if not self._writes:
            return ()
        from pyconsul_template.ctmpl.writes import apply_write

        return tuple(filter(None, map(apply_write, self._writes)))
