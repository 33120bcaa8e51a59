"""The ``tcp-route`` config entry."""

from __future__ import annotations

from collections.abc import Iterator
from typing import ClassVar

from pyconsul.entry_kinds.attachments import Route
from pyconsul.entry_kinds.gateway_policies import Backend
from pyconsul.types.errors import ConsulError
from pyconsul.types.wire_fields import First, Plain, Shown


class TCPService(Backend, frozen=True, kw_only=True):
    """The destination of a TCP route."""

    name: First[Shown[str]] = ""
    """The name of a service with the protocol `tcp`."""


class TCPRoute(Route, frozen=True, kw_only=True):
    """Sends the connections of an [API gateway](how-to/mesh/api-gateway.md)'s `tcp`
    listener to a service.
    """

    KIND = "tcp-route"
    PURPOSE = "TCP connections through an API gateway"
    EXAMPLE: ClassVar[Plain] = {
        "Parents": [{"Name": "edge"}],
        "Services": [{"Name": "db"}],
    }

    services: Shown[list[TCPService] | None] = None
    """The destination. The list has one item."""

    def backends(self) -> Iterator[tuple[str, Backend]]:
        """Yield the destination."""
        return ((service.name, service) for service in self.services or ())

    def validate(self) -> None:
        """Validate that the route has at most one service."""
        if len(self.services or ()) > 1:
            raise ConsulError("tcp-route currently only supports one service")
        super().validate()
        for service in self.services or ():
            service.validate("Services[0].")
