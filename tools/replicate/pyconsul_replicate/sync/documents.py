"""Expand a JSON, YAML or Java properties file, and reject what would be misread."""

from __future__ import annotations

import re
from typing import cast

from pyconsul_support.formats.kv_maps import (
    flatten_keys,
    parse_json_map,
    parse_yaml_map,
)
from pyconsul_support.system.text_file import decoded

SUFFIXES = (".json", ".yaml", ".yml")
PROPERTIES = ".properties"
_PASTED_FIELD = re.compile(r"^ *[\w.-]+:\n +[\w.-]+:\xa0", re.MULTILINE)
"""A nested field with a no-break space, which YAML reads as its parent's text."""


def expand(path: str, data: bytes) -> list[tuple[str, bytes]] | None:
    """Return a file's fields, whose names are empty or start with a slash.

    Returns ``None`` if the file has only comments. Raises ValueError, with the line if
    there is one.
    """
    suffix = path.rpartition(".")[2].lower()
    text = decoded(data)
    if suffix == "properties":
        document: object = _parse_properties(text) or None
    elif not text.strip():
        # A failed export leaves an empty file, whose keys would be pruned.
        raise ValueError("line 1: the file is empty; write {} if it has no keys")
    elif suffix == "json":
        document = parse_json_map(text)
    else:
        try:
            document = parse_yaml_map(text)
        except ValueError as error:
            raise ValueError(str(error).removeprefix("yaml: ")) from None
        if pasted := _PASTED_FIELD.search(text):
            line = text.count("\n", 0, pasted.end()) + 1
            raise ValueError(f"line {line}: replace U+00A0 after the colon by a space")
    if document is None and suffix != "json":
        return None
    if not isinstance(document, dict | list):
        # In YAML, "port:80" without a space is a valid string.
        start = re.search(r"^(?!---\s*$)[ \t]*[^#%\s]", text, re.MULTILINE)
        line = text.count("\n", 0, start.start() if start else 0) + 1
        raise ValueError(f'line {line}: expected a map, such as "name": "value"')
    fields = flatten_keys(cast("object", document), ".")
    return [(name[1:], value) for name, value in fields]


def _parse_properties(text: str) -> dict[str, str]:
    from javaproperties import (
        InvalidUEscapeError,
        KeyValue,
        parse,  # pyright: ignore[reportUnknownVariableType]
    )

    values: dict[str, str] = {}
    line = 1
    try:
        for element in parse(text):
            if isinstance(element, KeyValue):
                _check_property(element.key, element.value, element.source)
                if element.key in values:
                    raise ValueError(f'key "{element.key}" is already set')
                values[element.key] = element.value
            line += element.source.count("\n")
    except InvalidUEscapeError:
        reason = r"\u needs four hexadecimal digits; write \\ for a backslash"
        raise ValueError(f"line {line}: {reason}") from None
    except ValueError as error:
        raise ValueError(f"line {line}: {error}") from None
    return values


def _check_property(key: str, value: str, source: str) -> None:
    """Reject lines that Java accepts as properties, but that mean something else."""
    source = source.strip()
    if source.startswith("[") and source.endswith("]") and "=" not in source:
        raise ValueError("a properties file has no sections; write section.name=value")
    if source.startswith((";", "//", "/*")):
        raise ValueError("a comment must start with # or !")
    if source.startswith("```"):
        raise ValueError("remove the Markdown code fence")
    if source.startswith(("<<<<<<<", ">>>>>>>")):
        raise ValueError("unresolved merge conflict")
    if key == "export" and re.match(r"[\w.-]+=", value):
        raise ValueError('remove "export", which would become the key')
    if odd := re.search("[\xa0\u200b\ufeff]", key):
        raise ValueError(f"the key has the invisible character U+{ord(odd[0]):04X}")
    if re.search("[\ud800-\udfff]", value):
        raise ValueError(r"a \u escape is half of a surrogate pair")
