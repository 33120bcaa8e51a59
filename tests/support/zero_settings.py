"""The zero or empty value of each key in the agent's schema."""

from pyconsul.config.key_table import leaves
from pyconsul.config.key_types import ListOf, Scalar
from pyconsul.config.schema import SCHEMA
from pyconsul.config.sources import merge

_UNTYPED_DURATIONS = "ttl", "_leeway", "interval", "timeout", "_after"


def _zero(path, spec):
    if isinstance(spec, ListOf):
        return [""] if path == "recursors" else None
    if not isinstance(spec, Scalar) or spec.name == "bool":
        return None
    if spec.unit == "duration" or path.endswith(_UNTYPED_DURATIONS):
        return "0s" if spec.name == "string" else 0
    return "" if spec.name == "string" else 0


def zeroes_of(block):
    """Map the dotted name of each key in a block of the schema to its zero."""
    pairs = ((path, _zero(path, spec)) for path, spec, _ in leaves(block))
    return {path: zero for path, zero in pairs if zero is not None}


ZEROES = zeroes_of(SCHEMA)
REJECTED = {
    *("acl.advice.max_names", "bind_addr", "check_output_max_size", "data_dir"),
    *("cache.entry_fetch_max_burst", "cache.entry_fetch_rate", "datacenter"),
    *("limits.peering_import_bytes", "performance.raft_multiplier", "ports.serf_lan"),
    *("ports.expose_max_port", "ports.proxy_max_port", "ports.sidecar_max_port"),
    *("raft_protocol", "server_rejoin_age_max"),
}
"""An agent has never started with these values. Do not add an existing key."""


def nested(settings):
    """Return the configuration for settings with dotted keys."""
    merged = {}
    for path, value in settings.items():
        for key in reversed(path.split(".")):
            value = {key: value}
        merge(merged, value)
    return merged
