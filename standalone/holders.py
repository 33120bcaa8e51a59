"""Reads the copyright holders of Rust crates from the crates' own licence files."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

import yaml

# This excludes the placeholders and the ordinary sentences of the standard texts.
_COPYRIGHT = re.compile(
    r"^[ /#*]*(Copyright:? +(?:\([cC]\)|©|\d|The )"
    r"(?!.*[<\[{](?:year|yyyy)).*[a-z]{2}.*)",
    re.MULTILINE,
)


def by_crate(bundles: Iterable[Path]) -> dict[str, str]:
    """Return each crate's copyright lines, from the files of cargo-bundle-licenses."""
    lines: dict[str, set[str]] = {}
    for path in bundles:
        bundle = yaml.load(path.read_bytes(), yaml.CSafeLoader)
        for crate in bundle["third_party_libraries"]:
            text = "\n".join(one["text"] for one in crate["licenses"])
            found = (" ".join(line.split()) for line in _COPYRIGHT.findall(text))
            lines.setdefault(crate["package_name"], set()).update(found)
    return {name: "; ".join(sorted(found)) for name, found in lines.items()}
