"""What happens to a pair on its way: ``filter`` chooses, ``rewrite`` changes values."""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from collections.abc import Sequence

import msgspec

from pyconsul_client.formats.goregex import RegexError
from pyconsul_client.formats.pyregex import PythonRegex, compile_python

from .model import MAX_PATTERN, Entry, Rules


class Content:
    """The rules about content, compiled. ValueError names a bad one."""

    def __init__(self, rules: Rules) -> None:
        self._select = None
        if rules.select:
            # Few runs have one, and its language takes a while to load.
            from .select import compile_select

            self._select = compile_select(rules.select)
        self._rewrites = compile_rewrites(rules.rewrites)

    @property
    def chooses(self) -> bool:
        """Whether some pairs may be left out for what they hold."""
        return self._select is not None

    def selects(self, entry: Entry) -> bool:
        """Whether a pair takes part."""
        return self._select is None or self._select(entry)

    def rewritten(self, entry: Entry) -> Entry:
        """Return the pair as it is to be at the destination, its key untouched."""
        if not self._rewrites or not entry.value:
            return entry
        before = b64decode(entry.value).decode("latin-1")
        after = before
        for pattern, replacement in self._rewrites:
            after = pattern.replaced(after, replacement)
        if after == before:
            return entry
        value = b64encode(after.encode("latin-1")).decode()
        return msgspec.structs.replace(entry, value=value)


def compile_rewrites(
    rewrites: Sequence[tuple[str, str]],
) -> list[tuple[PythonRegex, str]]:
    r"""Return the pairs for texts with a character a byte; ``\1`` and ``\g<name>``
    name groups.

    Raises ValueError for a bad pattern or replacement.
    """
    found: list[tuple[PythonRegex, str]] = []
    for match, replacement in rewrites:
        if not match or len(match) > MAX_PATTERN:
            raise ValueError(f"a match has 1 to {MAX_PATTERN} characters")
        try:
            pattern = compile_python(match.encode().decode("latin-1"), re.ASCII)
            replacement = replacement.encode().decode("latin-1")
            pattern.replaced("", replacement)
        except (re.error, IndexError, RegexError) as error:
            raise ValueError(f'bad rewrite "{match}": {error}') from error
        found.append((pattern, replacement))
    return found
