"""The configuration keys of the tools that supply an application with its data."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING

from pyconsul_client.errors import SettingsError
from pyconsul_support.secrecy import Secrecy
from pyconsul_support.settings.schema import (
    Block,
    boolean,
    duration,
    field,
    maybe,
    maybe_nested,
    nested,
    number,
    one_of,
    strings,
    text,
    words,
)
from pyconsul_support.settings.values import string_map

from . import common
from .vault_settings import VaultKeys, vault_settings

if TYPE_CHECKING:
    from pyconsul_support.settings.schema import Values

ROLLOUT_GROUP = "Rollout Options"


def _limit(value: object) -> str:
    """Parse a number of hosts, such as ``3``, or a share of them, such as ``"10%"``."""
    limit = text(value)
    count = limit.removesuffix("%")
    is_number = count.isascii() and count.isdecimal() and int(count[:20]) > 0
    if not is_number or (count != limit and int(count[:20]) > 100):
        raise ValueError('expected at least 1, or a percentage from "1%" to "100%"')
    return limit


def _steps(value: object) -> list[str]:
    """Parse a list of growing sizes; a string can hold several, with commas."""
    sizes = [size.strip() for item in strings(value) for size in item.split(",")]
    steps = [_limit(size) for size in sizes]
    for is_percent in (False, True):
        counts = [int(s.rstrip("%")) for s in steps if s.endswith("%") == is_percent]
        if counts != sorted(set(counts)):
            raise ValueError('expected growing sizes, such as [1, "10%", "50%"]')
    return steps


def _threshold(value: object) -> float:
    try:
        if math.isfinite(threshold := float(text(value))):
            return threshold
    except ValueError:
        pass
    raise ValueError("expected a number, such as 0.01")


def _url(value: object) -> str:
    url = text(value)
    if url and not url.startswith(("http://", "https://")):
        raise ValueError("expected a URL that starts with http:// or https://")
    return url


def _address(value: object) -> str:
    host, _, port = (address := text(value)).rpartition(":")
    if address and not (host and _port(port)):
        raise ValueError("expected HOST:PORT")
    return address


def _port(value: object) -> int:
    if (port := number(value)) > 65535:
        raise ValueError("expected a port from 0 to 65535")
    return port


class ProbeBlock(Block):
    """The probes that the tool runs itself; all that are set must succeed."""

    command = field(words, "", "Command that must exit with status 0.")
    http = field(_url, "", "URL that must return a 2xx status.", secrecy=Secrecy.URL)
    tcp = field(_address, "", "HOST:PORT that must accept connections.")


class RolloutHealthBlock(ProbeBlock):
    """The ``healthy`` block of a rollout, which decides whether a change works."""

    check = field(text, "", "ID of a check of the local agent that must pass.")
    check_interval = field(
        duration, "30s", "Interval of the agent's checks, if the agent reports none."
    )
    service = field(text, "", "Service of the local agent whose checks must pass.")
    stable = field(duration, "5s", "How long the host must be continuously healthy.")
    timeout = field(
        duration, "60s", "Time after which an unhealthy host rolls the change back."
    )


class FleetProbeBlock(Block):
    """The ``probe`` block of a rollout, which judges the whole fleet during a trial."""

    ca_file = field(
        text, "", "File with the CA certificates of Prometheus.", offers="files"
    )
    command = field(
        words, "", "Command that exits with 0 to pass, 1 to fail, and otherwise holds."
    )
    interval = field(duration, "10s", "Time between two fleet-wide probes.")
    max = maybe(_threshold, "Highest value that the Prometheus query may return.")
    prometheus = field(_url, "", "URL of the Prometheus server.", secrecy=Secrecy.URL)
    query = field(text, "", "Prometheus query, such as the service's error rate.")
    token_file = field(
        text, "", "File with a bearer token for Prometheus.", offers="files"
    )


class RolloutBlock(Block):
    """The ``rollout`` block, which applies changes on a few hosts at a time."""

    bake = field(
        duration,
        "0s",
        "How long the hosts of each step must stay healthy; 0s means 2m with a query.",
    )
    canary = field(
        duration, "0s", "How long the first host must stay healthy before others start."
    )
    healthy = nested(RolloutHealthBlock)
    host = field(text, "", "Name of this host in the status, instead of its hostname.")
    limit = field(
        _limit, "1", "Number or percentage of hosts that apply a change at a time."
    )
    lock = field(
        text, "", "KV prefix that the hosts of one rollout share.", offers="keys"
    )
    max_delay = field(
        duration,
        "30s",
        "Longest wait for a slot before a new credential is applied without one.",
    )
    on_halted_start = field(
        one_of("wait", "start", "auto"),
        "auto",
        "Whether a host that has no released version should wait or start anyway. "
        "With auto, it waits only if the newest version was aborted.",
    )
    probe = nested(FleetProbeBlock)
    promote = field(
        one_of("auto", "manual"),
        "auto",
        "Whether the first step ends by itself or waits for 'rollout promote'.",
    )
    steps = field(
        _steps, [], 'Hosts that run a change before its release, such as "1,10%,50%".'
    )
    templates = field(
        boolean, False, "Roll out edits of templates (only in pyconsul-template)."
    )

    def validate(self) -> None:
        """Raise SettingsError if the keys do not fit together."""
        probe = self.probe
        if not self.lock:
            raise SettingsError('rollout: lock is missing, such as "rollouts/web"')
        if not self.healthy.timeout:
            raise SettingsError("rollout.healthy.timeout: must be above 0")
        if not probe.interval:
            raise SettingsError("rollout.probe.interval: must be above 0")
        if len({bool(probe.prometheus), bool(probe.query), probe.max is not None}) > 1:
            raise SettingsError("rollout.probe: set prometheus, query and max together")
        if (probe.ca_file or probe.token_file) and not probe.prometheus:
            raise SettingsError("rollout.probe: ca_file and token_file need prometheus")


class RegisterBlock(Block):
    """The ``register`` block, which registers the child as a service instance."""

    address = field(text, "", "Address of the instance, instead of the node's.")
    check = nested(ProbeBlock)
    drain = field(
        duration, "5s", "Time between leaving the rotation and stopping the child."
    )
    id = field(text, "", "ID of the instance, instead of NAME-PORT.")
    interval = field(duration, "2s", "Time between the probes of a ready child.")
    meta = field(string_map, {}, "Metadata of the instance.", flag="")
    name = field(text, "", "Name of the service.")
    port = field(_port, 0, "Port of the instance.")
    tags = field(strings, [], "Tag of the instance.")
    ttl = field(
        duration, "10s", "Time after which the instance of a killed tool is critical."
    )


class WorkloadSettings(VaultKeys, group="Command Options"):
    """The top-level keys that ``pyconsul-template`` and envconsul share.

    A block that is declared here gets its keys, flags, help and completion in both.
    """

    keep_hidden = field(
        boolean,
        True,
        "Extension: keep the last data that ACLs have begun to hide. If false, hidden "
        "data counts as deleted.",
    )
    register = maybe_nested(RegisterBlock, group="Registration Options")
    rollout = maybe_nested(RolloutBlock, group=ROLLOUT_GROUP)

    def __init__(self, values: Values, environ: Mapping[str, str]) -> None:
        super().__init__(values)
        self.vault = vault_settings(values, environ)
        self.overridden_variables = common.overridden_variables(values)
        self.coordination: tuple[object, ...] = (
            values.get("rollout"),
            values.get("register"),
        )
        """Differs after a reload if the ``rollout`` or ``register`` block does."""
        if (rollout := self.rollout) is not None:
            rollout.lock = rollout.lock.strip("/")
            rollout.validate()
        if (register := self.register) is not None:
            if not register.name:
                raise SettingsError("register: name is missing")
            if register.ttl < 1 or not register.interval:
                raise SettingsError(
                    "register: ttl must be at least 1s, and interval above 0"
                )
