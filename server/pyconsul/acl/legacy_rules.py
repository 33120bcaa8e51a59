"""Translate legacy (pre-1.4) ACL rules to the current rule syntax.

In a legacy rule, every resource name is matched as a prefix.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from pyconsul.acl.rules import NAMED_RESOURCES, blocks, parse
from pyconsul.types.errors import ConsulError
from pyconsul_client.formats import hcl


def translate(text: str) -> str:
    """Translate legacy ACL rules to the current HCL syntax.

    Comments are not preserved. Raises ``ConsulError`` if the rules are invalid.
    """
    try:
        found = hcl.loads(text, mixed=True)
    except hcl.HclError as error:
        raise ConsulError(f"Failed to parse rules: {error}") from None
    parse(text)
    return "\n\n".join(_format_rules(found))


def _format_rules(found: dict[str, Any]) -> Iterator[str]:
    for word, value in found.items():
        kind = word.lower().removesuffix("_prefix")
        if kind not in NAMED_RESOURCES:
            yield f"{word} = {json.dumps(value, ensure_ascii=False)}"
            continue
        for name, fields in blocks(kind, value):
            yield _block(f"{kind}_prefix", name, fields)


def _block(kind: str, name: str, fields: Mapping[str, Any]) -> str:
    lines = [f"  {key} = {json.dumps(value)}" for key, value in fields.items()]
    return "\n".join([f"{kind} {json.dumps(name, ensure_ascii=False)} {{", *lines, "}"])
