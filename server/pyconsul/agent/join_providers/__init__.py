"""Cloud auto-join: ``retry_join`` entries that discover server addresses.

An entry has the form ``provider=NAME key=value ...``. ``PROVIDERS`` names each
provider's module, which is imported on first use. Its function ``validate`` checks the
settings without I/O, and its coroutine function ``find`` maps valid settings to
``host`` or ``host:port`` addresses.
"""

from __future__ import annotations

import asyncio
import importlib
import re
from collections.abc import Awaitable, Callable, Mapping
from typing import cast

from pyconsul.types.errors import ConsulError
from pyconsul_support.secret_values import quotable

Settings = Mapping[str, str]
Provider = Callable[[Settings], Awaitable[list[str]]]

PROVIDERS: Mapping[str, str] = {
    "aws": "aws",
    "azure": "azure",
    "digitalocean": "digitalocean",
    "dns-srv": "srv",
    "exec": "command",
    "file": "file",
    "gce": "gce",
    "k8s": "kubernetes",
    "linode": "linode",
    "os": "openstack",
    "scaleway": "scaleway",
    "softlayer": "softlayer",
    "srv": "srv",
    "vsphere": "vsphere",
}
UNSUPPORTED_PROVIDERS = frozenset(
    ("aliyun", "mdns", "packet", "tencentcloud", "triton")
)
"""Providers that Consul supports but pyconsul does not."""
MOST_ADDRESSES = 256
_QUOTED = re.compile(r'"((?:\\.|[^"])*+)"', re.DOTALL)
_BARE = re.compile(r"((?:\\.|\S)*+)", re.DOTALL)


class DiscoverError(ConsulError):
    """An auto-join entry is invalid or its provider failed."""


def is_provider(text: str) -> bool:
    """Return whether a join entry is a cloud auto-join entry (``provider=...``)."""
    return "provider=" in text


async def discover(text: str) -> list[str]:
    """Return the addresses that an auto-join entry finds; raises ``DiscoverError``."""
    # Some providers import large libraries, which would block the event loop.
    find, settings = await asyncio.to_thread(parse_entry, text)
    return list(dict.fromkeys(await find(settings)))[:MOST_ADDRESSES]


def parse_entry(text: str) -> tuple[Provider, Settings]:
    """Return an auto-join entry's provider and settings, without contacting anything.

    Raises ``DiscoverError`` if the syntax, the provider or a setting is invalid.
    """
    settings = parse_settings(text)
    name = settings.pop("provider", "")
    if not name:
        raise DiscoverError("discover: no provider")
    module = PROVIDERS.get(name)
    if module is None:
        known = ", ".join(sorted(PROVIDERS))
        if name in UNSUPPORTED_PROVIDERS:
            raise DiscoverError(
                f"discover: provider {name} is not supported (available: {known}); "
                "use provider=exec with a program that prints the addresses"
            )
        raise DiscoverError(f"discover: unknown provider {name} (available: {known})")
    loaded = importlib.import_module(f"{__name__}.{module}")
    loaded.validate(settings)
    read_timeout_s(name, settings, 0)
    return cast("Provider", loaded.find), settings


def parse_settings(text: str) -> dict[str, str]:
    """Parse the ``key=value`` pairs of a cloud auto-join entry into a dictionary.

    Values with spaces must be quoted. Inside quotes, a backslash escapes a quote or a
    backslash, and outside them a space. Any other backslash is part of the value.
    Raises ``DiscoverError`` if the syntax is invalid.
    """
    settings: dict[str, str] = {}
    at = 0
    while at < len(text):
        if text[at].isspace():
            at += 1
            continue
        equals = text.find("=", at)
        key = text[at:equals] if equals >= 0 else text[at:]
        if equals < 0 or not key or any(letter.isspace() for letter in key):
            if not key:
                raise DiscoverError("discover: invalid format: value without a key")
            # The word can be the rest of the previous value.
            word = quotable(key.split()[0], [*settings][-1:])
            raise DiscoverError(
                f"discover: invalid format: key without a value: {word!r}"
            )
        value, at = _value(text, equals + 1)
        if key in settings:
            raise DiscoverError(f"discover: duplicate key {key}")
        settings[key] = value
    return settings


def _value(text: str, at: int) -> tuple[str, int]:
    """Return the value that starts at ``at``, and the position after it."""
    match = (_QUOTED if text.startswith('"', at) else _BARE).match(text, at)
    if match is None:
        raise DiscoverError("discover: invalid format: unterminated quoted value")
    escape = r'\\(["\\])' if match.re is _QUOTED else r"\\(\s)"
    return re.sub(escape, r"\1", match[1]), match.end()


def reject_unknown_settings(provider: str, settings: Settings, *known: str) -> None:
    """Raise ``DiscoverError`` if a cloud auto-join entry has an unsupported setting.

    The positional arguments after ``settings`` name the settings that ``provider``
    supports.
    """
    unknown = sorted(map(quotable, settings.keys() - set(known)))
    if unknown:
        raise DiscoverError(f"discover-{provider}: unknown settings: {unknown}")


def read_timeout_s(provider: str, settings: Settings, default: float) -> float:
    """Return a provider's ``timeout`` setting in seconds, or ``default`` if unset.

    Raises ``DiscoverError`` if the setting is invalid.
    """
    from pyconsul.types.durations import SECOND, DurationError, parse_duration

    text = settings.get("timeout", "")
    if not text:
        return default
    try:
        seconds = parse_duration(text) / SECOND
    except DurationError as error:
        raise DiscoverError(f"discover-{provider}: timeout: {error}") from None
    if seconds <= 0:
        raise DiscoverError(f"discover-{provider}: timeout must be positive")
    return seconds
