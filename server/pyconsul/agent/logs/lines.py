"""Log formatters for text, JSON and syslog.

A text line has the form ``<time> [LEVEL] <name>: <message>: k=v k=v``. The time is RFC
3339 in UTC, with milliseconds.

A message template that ends in ``key=%s`` pairs, such as ``"Synced service:
service=%s"``, defines structured fields. In JSON, each field is a separate key. In
text, a value is quoted if it contains whitespace. Values can be user input, so they are
escaped to prevent forged log lines and terminal control codes.
"""

from __future__ import annotations

import json
import logging
import re
import time
from collections.abc import Callable
from typing import Any, NamedTuple, cast

from pyconsul.lib.private_keys import hide_private_keys
from pyconsul_support.bounded import memoize
from pyconsul_support.limits import Limit
from pyconsul_support.redaction import HIDDEN

LINE_BYTES = Limit(16 << 10, "log_line_bytes")
"""Size of one log entry of an agent, including a traceback; the middle of its longest
values is replaced by `...`.

A client could otherwise fill the disk with a few requests for very long names.
"""
_CHARS_MIN = 32

TRACE = 5
_SHOWN = {
    TRACE: "[TRACE]",
    logging.DEBUG: "[DEBUG]",
    logging.INFO: "[INFO] ",
    logging.WARNING: "[WARN] ",
    logging.ERROR: "[ERROR]",
    logging.CRITICAL: "[ERROR]",
}
_NAME = r"[A-Za-z_][\w.-]*"
_TEMPLATE = re.compile(
    rf'(?P<head>.*?):(?P<fields>(?: {_NAME}=(?:"%s"|[^\s"]+))+)', re.DOTALL
)
_FIELD = re.compile(rf'({_NAME})=("?)([^\s"]+)"?')
_PLACE = re.compile("%[^%]")
_BLANK = re.compile(r"[ \t\n\r]")
_UUID = re.compile(r"([0-9a-f]{8})(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


class _Template(NamedTuple):
    head: str
    fields: tuple[tuple[str, bool, str], ...]
    """For each field: its name, whether it is quoted, and its value template."""


class _Entry(NamedTuple):
    """The parts of a log entry whose length a client can influence."""

    message: str
    fields: list[tuple[str, bool, Any]]
    traceback: str


@memoize()
def _template(text: str) -> _Template | None:
    match = _TEMPLATE.fullmatch(text)
    if match is None:
        return None
    fields = tuple(
        (name, bool(quote), value)
        for name, quote, value in _FIELD.findall(match["fields"])
    )
    return _Template(match["head"], fields)


def _parts(record: logging.LogRecord) -> tuple[str, list[tuple[str, bool, Any]]]:
    """Split a log record into its message and its structured ``key=value`` fields.

    Each field is a tuple of its name, a flag that is true if the message template puts
    the value in quotes, and its value.
    """
    args: tuple[Any, ...] = (
        cast("tuple[Any, ...]", record.args) if isinstance(record.args, tuple) else ()
    )
    template = _template(record.msg) if args and isinstance(record.msg, str) else None
    if template is None:
        return record.getMessage(), []
    at = len(_PLACE.findall(template.head))
    head = template.head % args[:at]
    fields: list[tuple[str, bool, Any]] = []
    for name, quoted, value in template.fields:
        end = at + len(_PLACE.findall(value))
        alone = value in ("%s", "%d")
        fields.append((name, quoted, args[at] if alone else value % args[at:end]))
        at = end
    return head, fields


def module_name(logger: str) -> str:
    """Return the name that log lines show for a Python logger.

    For example, the logger ``pyconsul.http.x`` is shown as ``agent.http``.
    """
    if not logger.startswith("pyconsul."):
        return logger
    package = logger.split(".")[1]
    return "agent" if package == "agent" else f"agent.{package}"


def _bounded(record: logging.LogRecord, render: Callable[[_Entry], str]) -> str:
    """Render a record, and shorten its values until it fits in ``LINE_BYTES``.

    Cutting the finished line instead would lose its last fields and break its JSON.
    """
    message, fields = _parts(record)
    fields = [
        (name, quoted, value if type(value) in (bool, int, float) else str(value))
        for name, quoted, value in fields
    ]
    trace = (
        logging.Formatter().formatException(record.exc_info) if record.exc_info else ""
    )
    if trace:
        trace = _hide_secrets(trace)
        if record.name == "asyncio":  # Its message shows the callback's arguments.
            message = _hide_secrets(message)
    chars = int(LINE_BYTES)
    while True:
        short = [
            (name, quoted, _shorten(value, chars)) for name, quoted, value in fields
        ]
        line = render(_Entry(_shorten(message, chars), short, _shorten(trace, chars)))
        size = len(line.encode(errors="backslashreplace"))
        if chars <= _CHARS_MIN or not LINE_BYTES.is_below(size):
            return line
        chars //= 2


def _hide_secrets(text: str) -> str:
    """Hide what might be a token or a key in text that can quote any value."""
    return _UUID.sub(rf"\1-{HIDDEN}", hide_private_keys(text))


def _shorten(value: Any, chars: int) -> Any:
    if not isinstance(value, str) or len(value) <= chars:
        return value
    return f"{value[: chars // 2]}...{value[-chars // 2 :]}"


def _text(record: logging.LogRecord, entry: _Entry) -> str:
    """Format a record's module name, message, fields and traceback as one log entry."""
    text = entry.message
    shown = [
        f'{name}="{value}"'
        if quoted or _BLANK.search(str(value))
        else f"{name}={value}"
        for name, quoted, value in entry.fields
    ]
    if shown:
        text = f"{text}: {' '.join(shown)}"
    if not text.isprintable():
        text = _CONTROL.sub(lambda match: f"\\x{ord(match[0]):02x}", text)
        first, *more = text.split("\n")
        text = "\n".join(
            [first, *(line if line[:1] in " \t" else f"  {line}" for line in more)]
        )
    if entry.traceback:
        text += "\n" + entry.traceback
    return f"{module_name(record.name)}: {text}"


class LineFormatter(logging.Formatter):
    """Formats log records as text lines in Consul's format."""

    def format(self, record: logging.LogRecord) -> str:
        """Format a record; continuation lines are indented, except in tracebacks."""
        when = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        level = _SHOWN.get(record.levelno, f"[{record.levelname}]")
        prefix = f"{when}.{int(record.msecs):03d}Z {level} "
        return _bounded(record, lambda entry: prefix + _text(record, entry))


class JsonFormatter(logging.Formatter):
    """Formats each log record as one line of JSON.

    It is used for the ``-log-json`` flag and for the ``logjson`` parameter of
    ``/v1/agent/monitor``.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Format a record as a JSON object."""
        when = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        level = _SHOWN.get(record.levelno, "[INFO] ").strip("[] ").lower()

        def render(entry: _Entry) -> str:
            trace = entry.traceback and "\n" + entry.traceback
            members: dict[str, Any] = {
                "@level": level,
                "@message": entry.message + trace,
                "@module": module_name(record.name),
                "@timestamp": f"{when}.{int(record.msecs * 1000):06d}Z",
            }
            members.update((name, value) for name, _, value in entry.fields)
            return json.dumps(members, separators=(",", ":"))

        return _bounded(record, render)


class BareFormatter(logging.Formatter):
    """Formats records without a time or level, which syslog adds itself."""

    def format(self, record: logging.LogRecord) -> str:
        """Format a record as a syslog message."""
        return _bounded(record, lambda entry: _text(record, entry))
