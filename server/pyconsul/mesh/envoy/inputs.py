"""What resources are made of: facts that somebody else keeps fresh.

Each has a name, an ``InputKey``. What is not known yet is noted, too, so that the
proxy's asks are complete after one go, whatever is missing.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from pyconsul.mesh.names import ServiceName
from pyconsul.types.config_entries import GatewayService
from pyconsul.types.discovery_chain import CompiledDiscoveryChain
from pyconsul.types.intentions import Intention
from pyconsul.types.mesh import IssuedCert
from pyconsul.types.prepared_queries import QueryResult
from pyconsul.types.records import CheckServiceNode, NodeService

Plain = dict[str, Any]


class InputKey(NamedTuple):
    """One fact: what it is, of whom, seen with whose rights."""

    what: str
    name: str = ""
    datacenter: str = ""
    detail: tuple[Any, ...] = ()
    token: str = ""


class MissingError(Exception):
    """A fact is not known yet."""


class InputUnavailableError(Exception):
    """A fact cannot be known; the text says why."""


class Trust(NamedTuple):
    """Whom proxies trust."""

    domain: str
    roots: str
    """Certificates, in PEM."""


class Exposed(NamedTuple):
    """A path that checks ask a proxy for, at a port of its own."""

    port: int
    path: str
    local: int
    """The port of the service."""
    protocol: str


class Proxy(NamedTuple):
    """A proxy of this agent, as it is to work."""

    service: NodeService
    token: str
    """With whose rights it reads."""
    checked: tuple[Exposed, ...] = ()
    """What checks ask for."""


class Settings(NamedTuple):
    """What all proxies of an agent have in common."""

    datacenter: str
    address: str
    """Of the agent, whose checks may ask for exposed paths."""
    default_allows: bool = True
    """Whether those may connect whom no intention names."""
    dns_domain: str = "consul"


class Inputs:
    """Reads facts for one part, and notes which."""

    def __init__(
        self, known: Mapping[InputKey, Any], settings: Settings, token: str
    ) -> None:
        self._known = known
        self.settings = settings
        self._token = token
        self.read: dict[InputKey, Any] = {}
        """What was looked at, and what it was; ``None``: not known."""

    def trust(self) -> Trust:
        """Return whom proxies trust."""
        return self._get(InputKey("trust"))

    def leaf(self, service: str, dns_names: tuple[str, ...] = ()) -> IssuedCert:
        """Return the certificate of a service, with its key."""
        return self._get(InputKey("leaf", service, "", dns_names, self._token))

    def chain(
        self,
        service: str,
        datacenter: str = "",
        protocol: str = "",
        timeout: int = 0,
        gateway: str = "",
    ) -> CompiledDiscoveryChain:
        """Return where requests to a service go."""
        detail = (protocol, timeout, gateway)
        return self._get(InputKey("chain", service, datacenter, detail, self._token))

    def instances(
        self,
        service: str,
        datacenter: str = "",
        expression: str = "",
        *,
        connect: bool = True,
    ) -> list[CheckServiceNode]:
        """Return instances; with ``connect`` their proxies."""
        if datacenter == self.settings.datacenter:
            datacenter = ""
        detail = (expression, connect)
        return self._get(
            InputKey("instances", service, datacenter, detail, self._token)
        )

    def query(self, name: str) -> QueryResult | None:
        """Return what a prepared query finds."""
        return self._get(InputKey("query", name, token=self._token))

    def intentions(self, service: str) -> list[Intention]:
        """Return the intentions to a service, the one that counts first."""
        return self._get(InputKey("intentions", service, token=self._token))

    def reachable(self, service: str) -> list[str]:
        """Return whom a transparent proxy may reach."""
        return self._get(InputKey("reachable", service, token=self._token))

    def entry(self, kind: str, name: str) -> Plain | None:
        """Return the fields of a config entry."""
        return self._get(InputKey("entry", name, "", (kind,), self._token))

    def served(self, gateway: str) -> list[GatewayService]:
        """Return the services of an ingress or terminating gateway."""
        return self._get(InputKey("served", gateway, token=self._token))

    def services(self) -> list[str]:
        """Return the names of all services of this datacenter."""
        return self._get(InputKey("services", token=self._token))

    def gateways(self, datacenter: str) -> list[CheckServiceNode]:
        """Return the mesh gateways of a datacenter."""
        if datacenter == self.settings.datacenter:
            datacenter = ""
        return self._get(InputKey("gateways", "", datacenter, token=self._token))

    def datacenters(self) -> list[str]:
        """Return the names of all datacenters."""
        return self._get(InputKey("datacenters", token=self._token))

    def uri(self, service: str, datacenter: str = "") -> str:
        """Return the name that a service's certificate has."""
        return ServiceName(
            trust_domain=self.trust().domain,
            datacenter=datacenter or self.settings.datacenter,
            service=service,
        ).uri

    def _get(self, ask: InputKey) -> Any:
        found = self.read[ask] = self._known.get(ask)
        if found is None:
            raise MissingError(ask)
        value = found[0]
        if isinstance(value, InputUnavailableError):
            raise value
        return value
