"""Read a recording of the originals' effective settings, and prepare its inputs."""

from __future__ import annotations

import json
import lzma
import re
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from pyconsul_support.formats import hcl

FILES = {"1.txt": "one\n", "2.txt": "two\n"}
_FLAG_KEYS = {
    "consul-addr": "consul.address",
    "vault-addr": "vault.address",
    "dedup": "deduplicate.enabled",
    "exec": "exec.command",
    "vault-agent-token-file": "vault.vault_agent_token_file",
}


@dataclass
class Case:
    tool: str
    effective: dict[str, Any] | None
    """The original's settings, or ``None`` if it has rejected the input."""
    files: list[str] = field(default_factory=list)
    flags: list[str] = field(default_factory=list)
    env: dict[str, str] = field(default_factory=dict)
    first_file: str = ""

    def __str__(self) -> str:
        variables = (f"{name}={value}" for name, value in self.env.items())
        return f"{self.tool}: " + " | ".join((*self.files, *self.flags, *variables))

    def arguments(self, directory: Path) -> list[str]:
        """Write the configuration files, and return the tool's arguments."""
        words = []
        for number, text in enumerate(filter(None, (self.first_file, *self.files))):
            (path := directory / f"config-{number}.hcl").write_text(text)
            words.append(f"-config={path}")
        source = ["-key=K=k"] if self.tool == "envconsul" else []
        return [*words, *source, *self.flags]

    @cached_property
    def _leaves(self) -> list[tuple[str, Any]]:
        return [leaf for text in self.files for leaf in _leaves(hcl.loads(text), "")]

    def in_files(self, key: str) -> list[Any]:
        """Return each value that the files give a key or a block."""
        key = re.sub(r"\.\d+", "", key)
        return [value for path, value in self._leaves if path == key]

    def in_flags(self, key: str) -> list[str]:
        """Return each value that the flags give a key."""
        names = {re.sub("[._]", "-", key.removesuffix(".enabled"))}
        names |= {flag for flag, path in _FLAG_KEYS.items() if path == key}
        parts = (flag.lstrip("-").partition("=") for flag in self.flags)
        return [text if mark else "true" for name, mark, text in parts if name in names]

    def last(self, key: str, default: Any = None) -> Any:
        """Return the last value that a file or a flag gives a key."""
        return [default, *self.in_files(key), *self.in_flags(key)][-1]


def _leaves(values: dict[str, Any], where: str):
    for key, value in values.items():
        blocks = value if isinstance(value, list) and value else [value]
        if not all(isinstance(block, dict) for block in blocks):
            yield where + key, value
            continue
        for block in blocks:
            yield where + key, block
            yield from _leaves(block, f"{where}{key}.")


def load(path: Path) -> list[Case]:
    """Return the cases of a recording, which is JSON or has the suffix ``.xz``."""
    data = path.read_bytes()
    recording = json.loads(lzma.decompress(data) if path.suffix == ".xz" else data)
    cases = []
    for given in recording["cases"]:
        tool, files = given["tool"], given.get("files", [])
        effective = None
        if "rejected" not in given:
            effective = dict(recording["defaults"][tool])
            first = [key for key in effective if key.startswith("template.0.")]
            for number in numbers(given["effective"], "template"):
                effective |= {
                    key.replace(".0.", f".{number}."): effective[key] for key in first
                }
            effective |= given["effective"]
        has_template = any(text.startswith("template {") for text in files)
        first_file = "" if has_template else recording["first_file"][tool]
        flags, env = given.get("flags", []), given.get("env", {})
        cases.append(Case(tool, effective, files, flags, env, first_file))
    return cases


def numbers(settings: dict[str, Any], block: str) -> list[int]:
    """Return the positions of a repeated block."""
    found = (re.match(rf"{re.escape(block)}\.(\d+)\.", key) for key in settings)
    return sorted({int(match[1]) for match in found if match})
