"""Make Go template functions, such as ``plugin``, available to Jinja2 templates.

Their implementations are imported on the first call, so that they do not slow down
startup.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pyconsul_template.data.result import Write


def to_toml(value: Any) -> str:
    """Encode a value as TOML, with sorted keys and without a trailing newline."""
    from pyconsul_template.ctmpl.encode import toml_of

    return toml_of(value)


def parse_yaml(text: str) -> Any:
    """Parse a YAML string; an empty string gives an empty map."""
    from pyconsul_support.formats.yaml_load import parse_yaml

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
    from pyconsul_template.ctmpl.library.plugins import plugin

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


class Writes:
    """Queues ``writeToFile`` calls until a render is complete."""

    def __init__(self, root: Path | None) -> None:
        """Create an empty queue of file writes.

        If ``root`` is not ``None``, templates can write only inside that directory.
        """
        self._root = root
        self.queued: list[Write] = []

    def forget(self) -> None:
        """Clear the queue for a new render."""
        self.queued.clear()

    def write_to_file(self, *args: Any) -> str:
        """Implement ``writeToFile`` by queueing the write until the render is complete.

        The arguments are ``path user group perms [flags] content``. Returns an empty
        string, so the call adds nothing to the output.
        """
        from pyconsul_template.ctmpl.writes import parse_write

        if len(args) < 5:
            raise TypeError("writeToFile: want path, user, group, perms and content")
        self.queued.append(parse_write([str(arg) for arg in args], self._root))
        return ""
