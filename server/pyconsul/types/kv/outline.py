"""The summary of key names that the UI's Key/Value pages show."""

from __future__ import annotations

from pyconsul.types.records import Record


class OutlineQuery(Record, frozen=True, kw_only=True):
    """Selects the tree down to the prefix ``folder``, and a page of its entries."""

    folder: str = ""
    page_size: int = 0
    """The number of entries on a page, or 0 if only the tree is needed."""
    page: int = 1
    """The page's number. A number after the last page selects that page."""
    deep_up_to: int = 0
    """The entries are the keys of all levels if the prefix has at most this many."""


class Entry(Record, frozen=True):
    """A key, or a nested prefix that ends in a slash and has ``key_count`` keys."""

    key: str = ""
    key_count: int = 0


class TreeRow(Record, frozen=True):
    """A row of the tree, which normally shows one prefix with its number of keys.

    If ``more`` is not 0, the row is a placeholder for that many omitted prefixes.
    """

    key: str = ""
    depth: int = 0
    count: int = 0
    more: int = 0

    @property
    def name(self) -> str:
        """The last segment of the prefix."""
        return self.key[:-1].rpartition("/")[2] + "/"


class KeyOutline(Record, frozen=True, kw_only=True):
    """The answer to an ``OutlineQuery``, for the keys that the token can read."""

    tree: list[TreeRow] | None = None
    key_count: int = 0
    """The number of keys under the prefix, on all levels."""
    entry_count: int = 0
    """The number of entries on all pages."""
    entries: list[Entry] | None = None
    after: str = ""
    """The key before the page, if the entries are the keys of all levels."""
