"""The ``service-splitter`` config entry. Discovery chains also carry its splits."""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable
from typing import ClassVar

from pyconsul.entry_kinds.base import ROUTING_ROLES, Entry
from pyconsul.entry_kinds.http import HTTPHeaderModifiers, check_modifiers
from pyconsul.types.errors import ConsulError
from pyconsul.types.records import Record
from pyconsul.types.wire_fields import Newer, Plain, Shown


class ServiceSplit(Record, frozen=True, kw_only=True):
    """One split of a ``service-splitter`` config entry."""

    weight: Shown[float] = 0.0
    """A percentage with up to two decimal places. The weights must add up to 100."""
    service: str = ""
    """The destination service. The default is the entry's `Name`."""
    service_subset: str = ""
    """The name of a subset that the destination's `service-resolver` entry defines."""
    namespace: str = ""
    """Leave it empty or `default`, because namespaces are not supported."""
    request_headers: Newer[HTTPHeaderModifiers | None] = None
    """[Header modifications](reference/config-entries.md#header-modification) for HTTP
    requests.
    """
    response_headers: Newer[HTTPHeaderModifiers | None] = None
    """Header modifications for HTTP responses."""
    partition: Newer[str] = ""
    """Leave it empty or `default`, because admin partitions are not supported."""


class ServiceSplitter(Entry, frozen=True, kw_only=True):
    """Splits HTTP requests by percentage, for example for a canary deployment."""

    KIND = "service-splitter"
    PURPOSE = "traffic splitting"
    EXAMPLE: ClassVar[Plain] = {
        "Splits": [
            {"Weight": 90, "ServiceSubset": "v1"},
            {"Weight": 10, "ServiceSubset": "v2"},
        ]
    }
    WRITE_PERMISSION = "service"
    ROLES = ROUTING_ROLES
    WRITE_ORDER = 3
    SINGLE_FLOATS = True

    splits: Shown[list[ServiceSplit] | None] = None
    """The destinations, each with the percentage of requests that it receives."""

    def validate(self) -> None:
        """Check that the destinations are distinct and the weights add up to 100."""
        if not self.splits:
            raise ConsulError("no splits configured")
        super().validate()
        destinations: set[tuple[str, str, str]] = set()
        for at, split in enumerate(self.splits):
            where = f"Splits[{at}]."
            check_modifiers(where, split.request_headers, split.response_headers)
            key = (split.service or self.name, split.service_subset, split.namespace)
            if key in destinations:
                raise ConsulError(
                    f'split destination occurs more than once: service="{key[0]}", '
                    f'subset="{key[1]}", namespace="{key[2]}", partition=""'
                )
            destinations.add(key)
        total = sum(_hundredths(split.weight) for split in self.splits) / 100
        if total != 100:
            raise ConsulError(
                f"the sum of all split weights must be 100, not {_float32(total):f}"
            )

    def normalize(self) -> None:
        """Round the weights to two decimal places."""
        for at, split in enumerate(self.splits or ()):
            self.stored["Splits"][at]["Weight"] = _hundredths(split.weight) / 100

    def routed_services(self) -> Iterable[str]:
        """Return the services of the splits."""
        return (split.service for split in self.splits or ())

    def referenced_subsets(self) -> Iterable[str]:
        """Return the subsets of the splits."""
        return (split.service_subset for split in self.splits or ())


def _hundredths(weight: float) -> int:
    """Round a weight, halves up, so that weights such as 33.33 add up exactly."""
    return math.floor(_float32(_float32(weight) * 100) + 0.5)


def _float32(number: float) -> float:
    """Round a number to the 32-bit float in which Consul stores it."""
    return struct.unpack("f", struct.pack("f", number))[0]
