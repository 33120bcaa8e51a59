"""The string settings of the agent and the tools, with their declared secrecy."""

from collections.abc import Mapping
from typing import NamedTuple

from pyconsul.backup import config as backup
from pyconsul.config.key_types import ListOf, MapOf, Obj, Opaque
from pyconsul.config.schema import SCHEMA
from pyconsul_envconsul import config as envconsul
from pyconsul_replicate import config as replicate
from pyconsul_support.secrecy import Secrecy
from pyconsul_support.settings import schema, values
from pyconsul_template.settings import schema as template
from pyconsul_toolkit.common import attempt_limit

TOOLS = {
    "snapshot-agent": backup.Config,
    "envconsul": envconsul.Settings,
    "replicate": replicate.Keys,
    "template": template.FileConfig,
}
_NOT_STRINGS = (
    values.boolean,
    values.number,
    values.integer,
    values.duration,
    attempt_limit,
)


class Setting(NamedTuple):
    path: tuple[str, ...]
    secrecy: Secrecy | None
    """``None`` for a free-form value."""
    owner: str = ""
    """The block that has the key, under one name wherever the block is used."""
    shape: tuple[str | None, ...] = ()
    """The path with ``None`` for each list."""


def agent_settings(spec=SCHEMA, shape=(), owner="agent"):
    path = tuple(filter(None, shape))
    if isinstance(spec, Obj):
        kinds = {"ttl": "check", "proxy": "service", "tls_ecdh_curves": "tls"}
        block = next((kinds[key] for key in kinds if key in spec.fields), None)
        inner_owner = block or (f"{owner}.{path[-1]}" if path else owner)
        for name, inner in spec.fields.items():
            yield from agent_settings(inner, (*shape, name), inner_owner)
    elif isinstance(spec, MapOf):
        for one in agent_settings(spec.item, (*shape, "entry"), owner):
            yield one._replace(owner=f"{owner}.{path[-1]}")
    elif isinstance(spec, ListOf):
        yield from agent_settings(spec.item, (*shape, None), owner)
    elif isinstance(spec, Opaque):
        yield from _known_keys(spec.secrecy, shape, owner)
    elif spec.name == "string" and not spec.unit:
        yield Setting(path, spec.secrecy, owner, shape)


def _known_keys(declared, shape, owner):
    if isinstance(declared, Mapping):
        for name, inner in declared.items():
            yield from _known_keys(inner, (*shape, name), "watch")
    else:
        yield Setting(tuple(filter(None, shape)), declared, owner, shape)


def tool_settings(keys, path=(), owner=None):
    for name, entry in keys.items():
        if isinstance(entry, schema.Blocks):
            label = ("entry",) * isinstance(entry, schema.Named)
            yield from tool_settings(entry.schema, (*path, name, *label), name)
        elif entry.read not in _NOT_STRINGS and type(entry.read) is not values.Choice:
            whole = (*path, name)
            yield Setting(whole, entry.secrecy, f"tools.{owner or 'top'}", whole)
