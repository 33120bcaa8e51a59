"""The accepted mesh settings that change no proxy's configuration.

``config write`` and ``doctor`` report them, and the manual lists them.
``tests/unit/xds/test_xds_every_setting.py`` checks that all others have an effect.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, cast

from pyconsul.mesh.proxy_keys import PROXY_KEYS, ignored, normalized
from pyconsul.types.wire_fields import Plain

_SET_BY_AGENT = "only the agent sets it"
WITHOUT_EFFECT = {
    "mesh": {"ValidateClusters": "proxies always validate the clusters of a route"},
    "proxy-defaults": {"Expose.Paths.ParsedFromCheck": _SET_BY_AGENT},
    "service-defaults": {"Expose.Paths.ParsedFromCheck": _SET_BY_AGENT},
    "api-gateway": {
        "Listeners.TLS.Certificates.SectionName": "a certificate has no sections"
    },
}
"""The reason why a field has no effect, by kind and path."""


def warnings(kind: str, fields: Plain) -> list[str]:
    """Return a sentence for each setting of a config entry that has no effect."""
    found = [
        f"{path} has no effect: {reason}"
        for path, reason in WITHOUT_EFFECT.get(kind, {}).items()
        if any(_values(fields, path.split(".")))
    ]
    if kind == "proxy-defaults":
        found += ignored(normalized(fields.get("Config")), PROXY_KEYS, "Config.")
    return found


def _values(value: Any, path: list[str]) -> Iterator[Any]:
    if isinstance(value, list):
        for item in cast("list[Any]", value):
            yield from _values(item, path)
    elif not path:
        yield value
    elif isinstance(value, dict):
        yield from _values(cast("Plain", value).get(path[0]), path[1:])
