"""Find the backends whose servers differ between two HAProxy configurations.

Equal bytes are skipped, so only the changed sections are parsed. A change of servers
cannot affect what a backend inherits, so one ``Outline`` serves until the next reload.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from msgspec import Struct

from pyconsul_support.limits import Limit
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.servers import (
    UNKNOWN_DEFAULTS,
    Defaults,
    Section,
    Server,
    split_lines,
)

COMMANDS_MAX = Limit(2000, "template_haproxy_commands")
"""Runtime commands in one HAProxy update; a larger update reloads HAProxy instead."""
_HEADER = re.compile(
    rb"\n[^\S\n]*+[\"']?(global|defaults|frontend|backend|listen|peers|resolvers"
    rb"|userlist|mailers|cache|program|http-errors|ring|fcgi-app|log-forward"
    rb"|log-profile|crt-store|traces|acme|\.if)[\"']?(?![^\s#])"
)
_START = b"#\n"
"""Goes before a file, so that every section header follows a newline."""
_CHUNK_BYTES = 16_384


class Backend(Struct, frozen=True):
    """A backend's servers in the old and in the new configuration."""

    name: str
    settings: Defaults
    old: Mapping[str, Server]
    new: Mapping[str, Server]
    has_other_servers: bool
    """Whether a line such as ``server-template`` defines additional servers."""

    def keeps_order(self) -> bool:
        """Return whether the servers that HAProxy tries in order are still in order."""
        before, after = map(self._ordered, (self.old, self.new))
        return len(after) < 2 or after == [name for name in before if name in self.new]

    def _ordered(self, servers: Mapping[str, Server]) -> list[str]:
        if self.settings.balances_in_order:
            return list(servers)
        if self.settings.uses_all_backups:
            return []
        return [name for name in servers if servers[name].options.get("backup")]


class Outline:
    """The ``defaults`` section that each backend of a configuration inherits.

    ``earlier`` has the files that HAProxy reads before this one, if they are known.
    """

    def __init__(self, content: bytes, earlier: bytes | None = None) -> None:
        self._named: dict[str, Defaults] = {}
        self._inherited: dict[bytes, Defaults] = {}
        self._last = UNKNOWN_DEFAULTS if earlier is None else Defaults()
        parts = _HEADER.split(b"\n".join((b"", earlier or b"", content)))
        for kind, text in zip(parts[1::2], parts[2::2], strict=True):
            if kind in (b"backend", b"listen"):
                # A later defaults section can have the same name as the parent.
                header = text.partition(b"\n")[0]
                lines = split_lines(header) if b"from" in header else ()
                words = [word for line in lines for word in line]
                self._inherited[_name(header)] = self._parent(words, self._last)
            elif kind == b"defaults":
                self._add_defaults(Section(kind + text))
            elif kind == b".if":
                problem = "the configuration has conditional blocks (.if)"
                raise ReloadRequiredError("configuration", problem)

    def _add_defaults(self, section: Section) -> None:
        header = section.lines[0]
        self._last, _ = section.resolve(self._parent(header, Defaults()))
        if len(header) in (2, 4):
            self._named[header[1]] = self._last

    def _parent(self, header: list[str], otherwise: Defaults) -> Defaults:
        if header[-2:-1] == ["from"]:
            return self._named.get(header[-1], UNKNOWN_DEFAULTS)
        return otherwise

    def backend(self, old: Section, new: Section) -> Backend:
        """Resolve the options of the two versions of a backend."""
        inherited = self._inherited.get(new.backend.encode(), UNKNOWN_DEFAULTS)
        settings, servers = new.resolve(inherited)
        has_others = any(w[0] in ("server", "server-template") for w in new.lines)
        return Backend(
            new.backend, settings, old.resolve(inherited)[1], servers, has_others
        )


def has_sections(content: bytes) -> bool:
    """Return whether a file is a configuration, and not a map or a certificate."""
    return bool(_HEADER.search(b"\n" + content))


def backend_texts(content: bytes) -> dict[str, bytes]:
    """Return the text of each backend by its name."""
    parts = _HEADER.split(b"\n" + content)
    return {
        _name(text).decode("latin-1"): kind + text
        for kind, text in zip(parts[1::2], parts[2::2], strict=True)
        if kind in (b"backend", b"listen")
    }


def _name(text: bytes) -> bytes:
    return b"".join(text.split(None, 1)[:1]).partition(b"#")[0].strip(b"\"'")


def changed_backends(
    old: bytes, new: bytes
) -> Iterator[tuple[Section, Section] | None]:
    """Yield both versions of each backend whose ``server`` lines differ.

    Yields ``None`` for a section in which only comments or spaces differ, so that the
    caller can pause. Raises ``ReloadRequiredError`` if anything else has changed.
    """
    count = 0
    for texts in _changed_sections(_START + old, _START + new):
        before, after = map(Section, texts)
        if before.lines != after.lines:
            raise _section_error(*texts)
        names = before.servers.keys() | after.servers.keys()
        count += sum(before.servers.get(n) != after.servers.get(n) for n in names)
        if count * 3 > COMMANDS_MAX:
            problem = f"more than {COMMANDS_MAX // 3} servers changed"
            raise ReloadRequiredError("size", problem)
        is_same = [*before.servers.items()] == [*after.servers.items()]
        yield None if is_same else (before, after)


def _section_error(old: bytes, new: bytes) -> ReloadRequiredError:
    before, after = (" ".join(next(split_lines(t), [""])[:2])[:100] for t in (old, new))
    if before != after:
        what, where = "a section was added or removed", f"near {after or before!r}"
    else:
        what, where = "a line other than a server changed", f"in {after!r}"
    return ReloadRequiredError("configuration", f"{what} {where}", what)


def _changed_sections(old: bytes, new: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Pair the sections of two files by position, and yield the pairs that differ."""
    old_at = new_at = 0
    while True:
        equal = _equal_bytes(old, old_at, new, new_at)
        if (old_at + equal, new_at + equal) == (len(old), len(new)):
            return
        # The line that differs might be a header in only one of the files.
        start = max(old.rfind(b"\n", old_at, old_at + equal), old_at)
        while start > old_at:
            start = max(old.rfind(b"\n", old_at, start), old_at)
            if _HEADER.match(old, start):
                break
        new_start = new_at + start - old_at
        old_at, new_at = _section_end(old, start), _section_end(new, new_start)
        if old[start:old_at] != new[new_start:new_at]:
            yield old[start:old_at], new[new_start:new_at]


def _section_end(content: bytes, start: int) -> int:
    header = _HEADER.search(content, start + 1)
    return header.start() if header else len(content)


def _equal_bytes(old: bytes, old_at: int, new: bytes, new_at: int) -> int:
    """Return the length of the common prefix of two files, from these positions."""
    count, size = 0, _CHUNK_BYTES
    while size and (chunk := old[old_at + count : old_at + count + size]):
        if new.startswith(chunk, new_at + count):
            count += len(chunk)
        else:
            size //= 2
    return count
