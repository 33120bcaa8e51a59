"""The ``scratch`` store of both template languages, with Go's method names."""

from __future__ import annotations

from typing import Any

from pyconsul_template.data.modifications import Modifications

SETTERS = frozenset(("Set", "SetX", "MapSet", "MapSetX"))


class Scratch:
    """The ``scratch`` store, in which a template keeps values during one render.

    The methods that set a value return an empty string, so they add nothing to the
    output.
    """

    def __init__(self, modifications: Modifications) -> None:
        """Create an empty store."""
        self._values: dict[str, Any] = {}
        self._modifications = modifications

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
        """Store ``value`` under ``key``, unless ``key`` already has a value."""
        self._values.setdefault(key, value)
        return ""

    def MapSet(self, key: str, name: str, value: Any) -> str:
        """Set ``name`` to ``value`` in the map that is stored under ``key``."""
        self._map(key)[name] = value
        return ""

    def MapSetX(self, key: str, name: str, value: Any) -> str:
        """Add the entry ``name`` to the map stored under ``key``, unless it exists."""
        self._map(key).setdefault(name, value)
        return ""

    def MapValues(self, key: str) -> list[Any]:
        """Return the values of the map stored under ``key``, sorted by map key."""
        entries = self._values.get(key, {})
        return [entries[name] for name in sorted(entries)]

    def _map(self, key: str) -> dict[str, Any]:
        if key not in self._values:
            self._values[key] = self._modifications.created({})
        self._modifications.before_change(self._values[key])
        return self._values[key]
