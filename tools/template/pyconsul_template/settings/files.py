"""Find, read and merge the template tool's configuration files.

The files in a directory are read in lexical order, and a warning is logged for each
skipped file. Later files override earlier ones, but ``template`` blocks accumulate.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from pyconsul_support.settings import config_files as directories
from pyconsul_support.settings import schema
from pyconsul_support.system import file_types
from pyconsul_template.errors import ConfigError
from pyconsul_template.settings import vault_agent
from pyconsul_template.settings.schema import Decimal, FileConfig, is_plausible_mode
from pyconsul_toolkit import deprecated_keys

if TYPE_CHECKING:
    from pyconsul_support.settings.schema import Values

KEYS = FileConfig.keys
SUFFIXES = (*directories.SUFFIXES, ".conf", ".cfg")
"""Suffixes of the files that must be valid if they are in a directory."""
_DEPRECATED = {"consul": ("consul.address",)}
"""consul-template 0.42 accepts only this one of its early keys (observed)."""
_DECIMAL = re.compile(r"""\bperms["']?\s*[=:]\s*([1-9]\d*)\b""", re.IGNORECASE)


def all_files(
    paths: Sequence[str], warn: Callable[[str], object] = lambda _: None
) -> list[str]:
    """Return the configuration files that the ``-config`` flags in ``paths`` select.

    A directory is expanded to the configuration files in it. Raises ``ConfigError`` if
    a file cannot be accessed.
    """
    files = _selected(paths, warn)
    for file in files:
        try:
            os.stat(file)
        except OSError as error:
            raise ConfigError(f"{file}: {error.strerror}") from error
    return files


def config_files(path: Path) -> list[Path]:
    """Return the configuration files to watch for one ``-config`` path.

    For a file, this is the path itself. For a directory, it is the files that are read.
    """
    if file_types.is_dir(path):
        return [Path(file) for file in _selected([str(path)], lambda _: None)]
    return [path]


def _selected(paths: Sequence[str], warn: Callable[[str], object]) -> list[str]:
    return schema.expand(
        paths, KEYS, normalize_values, warn, walk=_walk, is_required=_is_required
    )


def _walk(directory: str) -> list[str]:
    return sorted(directories.walk(directory), key=Path)


def _is_required(path: str) -> bool:
    return path.lower().endswith(SUFFIXES) and not directories.is_hidden(path)


def normalize_values(
    values: Values, text: str, name: str, warn: Callable[[str], object] = lambda _: None
) -> Values:
    """Convert the parsed values of a configuration file to the form of the schema.

    Named ``exec "name"`` blocks are moved to the key ``execs``. Numeric ``perms``
    values are converted back to octal digits, because the parsers read ``0644`` as
    the number 420. ``warn`` gets a message for each deprecated key.
    """
    values = vault_agent.translate(values, name)
    values = deprecated_keys.upgraded(values, name, warn, _DEPRECATED)
    reads_digits = text.lstrip().startswith("{") or name.lower().endswith(".toml")
    _write_octal(values, set(_DECIMAL.findall(text)), reads_digits=reads_digits)
    parts = _blocks(values.get("exec"))
    named = [
        part
        for part in parts
        if part and "env" not in part and all(map(_blocks, part.values()))
    ]
    if not named:
        return values
    rest = {key: value for key, value in values.items() if key != "exec"}
    if others := [part for part in parts if part not in named]:
        rest["exec"] = others
    return {**rest, "execs": [*_blocks(rest.get("execs")), *named]}


def _blocks(value: object) -> list[Values]:
    """Return a configuration value as a list of dicts, one for each block.

    Returns ``[]`` if the value is neither a dict nor a list of dicts.
    """
    items = cast("list[Any]", value if isinstance(value, list) else [value])
    return items if all(isinstance(item, dict) for item in items) else []


def _write_octal(values: Values, decimals: set[str], *, reads_digits: bool) -> None:
    """Replace each numeric ``perms`` value in ``values`` with a string of octal digits.

    For example, 420 becomes ``"644"``. ``decimals`` holds the numbers that the file
    wrote without a leading zero. Their strings get the type ``Decimal``, so that the
    tool can warn about them. With ``reads_digits``, such a number is kept if its digits
    are a plausible mode, because JSON has no way to write an octal number.
    """
    sets = _blocks(values.get("atomic_dir"))
    named = [
        block
        for labelled in sets
        for inner in labelled.values()
        for block in _blocks(inner)
    ]
    for block in (*_blocks(values.get("template")), *named):
        perms = block.get("perms")
        if isinstance(perms, int) and not isinstance(perms, bool):
            if str(perms) not in decimals:
                block["perms"] = f"{perms:o}"
            elif not (reads_digits and is_plausible_mode(str(perms))):
                block["perms"] = Decimal(f"{perms:o}")
