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
from functools import lru_cache
from typing import Any, NamedTuple, cast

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
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


class _Template(NamedTuple):
    head: str
    fields: tuple[tuple[str, bool, str], ...]
    """For each field: its name, whether it is quoted, and its value template."""


@lru_cache(maxsize=1024)
def _template(text: str) -> _Template | None:
    found = _TEMPLATE.fullmatch(text)
    if found is None:
        return None
    fields = tuple(
        (name, bool(quote), value)
        for name, quote, value in _FIELD.findall(found["fields"])
    )
    return _Template(found["head"], fields)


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


def _text(record: logging.LogRecord) -> str:
    """Format a record's module name, message, fields and traceback as one log entry."""
    text, fields = _parts(record)
    shown: list[str] = []
    for name, quoted, value in fields:
        one = str(value)
        shown.append(
            f'{name}="{one}"' if quoted or _BLANK.search(one) else f"{name}={one}"
        )
    if shown:
        text = f"{text}: {' '.join(shown)}"
    if not text.isprintable():
        text = _CONTROL.sub(lambda found: f"\\x{ord(found[0]):02x}", text)
        first, *more = text.split("\n")
        text = "\n".join(
            [first, *(line if line[:1] in " \t" else f"  {line}" for line in more)]
        )
    if record.exc_info:
        text += "\n" + logging.Formatter().formatException(record.exc_info)
    return f"{module_name(record.name)}: {text}"


class LineFormatter(logging.Formatter):
    """Formats log records as text lines in Consul's format."""

    def format(self, record: logging.LogRecord) -> str:
        """Format a record; continuation lines are indented, except in tracebacks."""
        when = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        level = _SHOWN.get(record.levelno, f"[{record.levelname}]")
        return f"{when}.{int(record.msecs):03d}Z {level} {_text(record)}"


class JsonFormatter(logging.Formatter):
    """Formats each log record as one line of JSON.

    It is used for the ``-log-json`` flag and for the ``logjson`` parameter of
    ``/v1/agent/monitor``.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Format a record as a JSON object."""
        when = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        level = _SHOWN.get(record.levelno, "[INFO] ").strip("[] ").lower()
        text, fields = _parts(record)
        if record.exc_info:
            text += "\n" + self.formatException(record.exc_info)
        entry: dict[str, Any] = {
            "@level": level,
            "@message": text,
            "@module": module_name(record.name),
            "@timestamp": f"{when}.{int(record.msecs * 1000):06d}Z",
        }
        for name, _, value in fields:
            plain = type(value) in (bool, int, float)
            entry[name] = value if plain else str(value)
        return json.dumps(entry, separators=(",", ":"))


class BareFormatter(logging.Formatter):
    """Formats records without a time or level, which syslog adds itself."""

    def format(self, record: logging.LogRecord) -> str:
        """Format a record as a syslog message."""
        return _text(record)
