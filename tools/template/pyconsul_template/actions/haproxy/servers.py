"""Parse a section of an HAProxy configuration into servers with effective options."""

from __future__ import annotations

import re
from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace

from pyconsul_support.formats.host_port import split_host_port
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.keywords import CANCELS, WITH_VALUE
from pyconsul_template.hosts import parse_host

# Only these characters are sent to the socket, where a semicolon starts a new command.
is_name = re.compile(r"[A-Za-z0-9_.:-]+").fullmatch
is_plain = re.compile(r"[A-Za-z0-9_.:/,=@%+*~()!-]+").fullmatch
_WORDS = re.compile(
    r"""(?:[^\s"'\\#]+|\\.|"(?:\\.|[^"\\])*"|'[^']*')+|["'\\#].*""", re.ASCII
).findall
_QUOTED = re.compile(r"""'([^']*)'|"([^"]*)\"""")


class Options(Struct, frozen=True):
    """The options of a server. ``None`` means that the file does not show the value."""

    weight: int | None = 1
    disabled: bool | None = False
    rest: tuple[tuple[str, ...], ...] = ()
    """The other keywords with their values, in order. HAProxy uses the last value."""

    def get(self, keyword: str) -> str:
        """Return a keyword's value, the keyword if it has none, or ``""`` if unset."""
        return next((o[-1] for o in reversed(self.rest) if o[0] == keyword), "")

    def extended(self, words: list[str]) -> Options:
        """Add the options of a later ``default-server`` or ``server`` line."""
        weight, disabled, rest = self.weight, self.disabled, list(self.rest)
        remaining = iter(words)
        for word in remaining:
            option = (word, next(remaining, "")) if word in WITH_VALUE else (word,)
            if word == "weight" and _is_weight(option[-1]):
                weight = int(option[-1])
            elif word in ("disabled", "enabled"):
                disabled = word == "disabled"
            elif word in CANCELS:
                rest = [other for other in rest if other[0] not in CANCELS[word]]
                # HAProxy then clears only some of the flags of send-proxy-v2-ssl.
                if "-v2" in word and any("proxy-v2-" in other[0] for other in rest):
                    rest.append(option)
            else:
                rest.append(option)
                if word == "weight":
                    weight = None
                elif not is_plain(word):  # A variable can stand for any option.
                    weight = disabled = None
        return Options(weight, disabled, tuple(rest))


class Defaults(Struct, frozen=True):
    """The settings that affect servers, and that a proxy inherits from ``defaults``."""

    options: Options = Options()
    is_known: bool = True
    balances_in_order: bool = False
    uses_all_backups: bool = False
    has_dynamic_cookies: bool = False
    has_external_check: bool = False
    is_sticky: bool = False
    """Whether a request can select a server, even one in drain mode."""
    forces_persistence: bool = False
    """Whether a sticky request can even select a server in maintenance mode."""
    is_http: bool = False
    closes_connections: bool = False
    loads_state: bool = False

    def extended(self, words: list[str]) -> Defaults:
        """Apply one line of a section."""
        match words:
            case ["default-server", *options]:
                return replace(self, options=self.options.extended(options))
            case ["balance", name, *_]:
                is_first = "first" in name or "$" in name
                return replace(self, balances_in_order=is_first)
            case [*negation, "option", "allbackups"]:
                return replace(self, uses_all_backups=not negation)
            case ["cookie", _, *flags]:
                is_dynamic = "dynamic" in flags
                return replace(self, has_dynamic_cookies=is_dynamic, is_sticky=True)
            case ["stick" | "use-server" | "persist", *_]:
                return replace(self, is_sticky=True)
            case ["option", "persist"] | ["force-persist", *_]:
                return replace(self, forces_persistence=True)
            case ["mode", mode]:
                return replace(self, is_http=mode != "tcp")
            case [*negation, "option", "httpclose" | "http-server-close"]:
                return replace(self, closes_connections=not negation)
            case ["option", "http-keep-alive"]:
                return replace(self, closes_connections=False)
            case ["load-server-state-from-file", source]:
                return replace(self, loads_state=source != "none")
            case ["option", "external-check"]:
                return replace(self, has_external_check=True)
            case _:
                return self


UNKNOWN_DEFAULTS = Defaults(
    Options(None, None), is_known=False, is_sticky=True, is_http=True
)


class Server(Struct, frozen=True):
    """A ``server`` line, including what it inherits."""

    address: str
    options: Options

    @property
    def endpoint(self) -> tuple[str, int] | None:
        """The IP address and port, or ``None`` for any other kind of address."""
        try:
            text, port = split_host_port(self.address)
        except ValueError:
            return None
        host = parse_host(text)
        return (host[0], port) if host and host[1] and port else None


class Section:
    """A section's ``server`` lines, and all of its other lines in order."""

    def __init__(self, text: bytes) -> None:
        self.lines: list[list[str]] = []
        self.servers: dict[str, tuple[int, list[str]]] = {}
        """For each server, the number of other lines before it, and its words."""
        self.backend = ""
        for words in split_lines(text):
            match words:
                case ["server", name, _, *_] if self.backend and is_name(name):
                    if name in self.servers:
                        problem = f"{self.backend} has two servers named {name}"
                        raise ReloadRequiredError("configuration", problem)
                    self.servers[name] = len(self.lines), words[2:]
                    continue
                case ["backend" | "listen", name, *_] if is_name(name):
                    self.backend = name
                case _:
                    pass
            self.lines.append(words)

    def resolve(self, inherited: Defaults) -> tuple[Defaults, dict[str, Server]]:
        """Return the section's settings and servers.

        A ``default-server`` line applies only to the servers after it.
        """
        steps = [inherited]
        for words in self.lines:
            steps.append(steps[-1].extended(words))
        return steps[-1], {
            name: Server(words[0], steps[position].options.extended(words[1:]))
            for name, (position, words) in self.servers.items()
        }


def split_lines(text: bytes) -> Iterator[list[str]]:
    """Yield the words of each line without comments. Only plain words lose quotes."""
    for line in text.decode("latin-1").split("\n"):
        words: list[str] = _WORDS(line)
        if words and words[-1].startswith("#"):
            words.pop()
        if '"' in line or "'" in line:
            words = [*map(_unquoted, words)]
        if words:
            yield words


def _unquoted(word: str) -> str:
    text = _QUOTED.sub(r"\1\2", word)
    return text if is_plain(text) else word


def _is_weight(text: str) -> bool:
    return len(text) <= 3 and text.isdecimal() and int(text) <= 256
