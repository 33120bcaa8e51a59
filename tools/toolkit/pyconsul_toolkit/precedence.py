"""Combine the ``CONSUL_*`` variables with the settings that override them.

Several keys can describe one thing, as ``token`` and ``token_file`` do. Merging key by
key would leave a variable in effect beside the file that is meant to replace it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from pyconsul_support.settings import schema

if TYPE_CHECKING:
    from collections.abc import Iterator

    from pyconsul_support.settings.schema import Values

_ALTERNATIVES = (
    ("consul.token", "consul.token_file"),
    ("consul.ssl.ca_cert", "consul.ssl.ca_cert_bytes", "consul.ssl.ca_path"),
)
"""Groups of keys in which setting any one replaces them all."""
_OWNERS = {
    "consul.ssl.key": "consul.ssl.cert",
    "consul.auth.password": "consul.auth.username",
}
"""Maps each secret to the key that it is useless without."""


def overriding_key(path: str, lower: Values, upper: Values) -> str:
    """Return the key of ``upper`` that displaces the value at ``path`` in ``lower``.

    Returns ``""`` if the value stays in effect, also because ``upper`` repeats it.
    """
    if _comparable(upper, path) == _comparable(lower, path):
        return ""
    rivals = next((group for group in _ALTERNATIVES if path in group), (path,))
    for key in rivals:
        if schema.get(upper, key) is not None:
            return key
    owner = _OWNERS.get(path)
    if owner and schema.get(lower, owner):
        return overriding_key(owner, lower, upper)
    return ""


def _comparable(values: Values, path: str) -> object:
    value = schema.get(values, path)
    if path == "consul.address" and value:
        return value.removeprefix("http://").rstrip("/")
    return value


def without_overridden(lower: Values, upper: Values) -> Values:
    """Return the values of ``lower`` that stay in effect beside those of ``upper``."""
    kept: Values = {}
    for path in paths_in(lower):
        if not overriding_key(path, lower, upper):
            schema.put(kept, path, schema.get(lower, path))
    return kept


def paths_in(values: Values, where: str = "") -> Iterator[str]:
    """Yield the dotted path of each value, and of each empty block."""
    for key, value in values.items():
        if value and isinstance(value, dict):
            yield from paths_in(values[key], f"{where}{key}.")
        else:
            yield f"{where}{key}"
