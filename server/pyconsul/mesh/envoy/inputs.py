"""The cluster data from which xDS resources are built; the agent keeps it up to date.

Each piece of data, such as a leaf certificate or a service's instances, is an *input*
that an ``InputKey`` identifies. Reads of missing inputs are also recorded, so one build
attempt tells the agent which inputs to fetch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum
from functools import cached_property
from typing import Any, NamedTuple

from msgspec import Struct

from pyconsul.entry_kinds.base import Entry
from pyconsul.mesh.chain_records import CompiledDiscoveryChain
from pyconsul.mesh.proxy_keys import normalized
from pyconsul.types.catalog_keys import LOCAL, Scope, ScopedName
from pyconsul.types.config_entries import GatewayService
from pyconsul.types.intentions import Intention
from pyconsul.types.mesh import IssuedCert
from pyconsul.types.prepared_queries import QueryResult
from pyconsul.types.proxy_config import ProxyConfig
from pyconsul.types.records import CheckServiceNode, NodeService
from pyconsul_client.mesh.names import ServiceName
from pyconsul_support.redaction import SecretStr, hide_secrets

Plain = dict[str, Any]
ADS: Plain = {"ads": {}, "resource_api_version": "V3"}
"""The config source for resources that arrive on the proxy's own xDS stream."""


@hide_secrets
class InputKey(NamedTuple):
    """Identifies data that xDS resources are built from, such as a certificate.

    The key consists of the data's type, its parameters and the ACL token that reads it.
    """

    what: str
    name: str = ""
    datacenter: str = ""
    detail: tuple[Any, ...] = ()
    token: SecretStr = ""
    scope: Scope = LOCAL


class MissingError(Exception):
    """Data that an xDS resource needs has not been fetched yet."""


class InputUnavailableError(Exception):
    """Data that an xDS resource needs could not be fetched.

    The message gives the reason. This error must not be treated as an empty value,
    because Envoy might still have the real data from an earlier update.
    """


class InputDeniedError(InputUnavailableError):
    """The proxy's token is valid, but may not read data that an xDS resource needs."""


class ChainDeniedError(InputUnavailableError):
    """The proxy's token is valid, but may not read an upstream service."""


class Completeness(Enum):
    """Whether all data that an xDS resource needs was available when it was built."""

    COMPLETE = "complete"
    PARTIAL = "partial"
    """Some data could not be fetched, but the resource still has healthy endpoints."""
    PLACEHOLDER = "placeholder"
    """The resource serves no traffic, and only lets a new Envoy finish starting."""


COMPLETENESS = "@completeness"
"""The dict key that marks an incomplete xDS resource with its ``Completeness``."""
FALLBACK = "@fallback"
"""The dict key of the resource that replaces an invalid or rejected xDS resource."""
ROUTED_TO = "@routed-to"
"""The dict key with the clusters of a listener's RDS routes, which it must wait for."""


def with_fallbacks(versions: list[Plain]) -> Plain:
    """Return the first version of a resource, with each later one as a fallback."""
    first, *others = versions
    return first | {FALLBACK: with_fallbacks(others)} if others else first


def unless_unavailable[T](read: Callable[[], T]) -> T | None:
    """Return the result of ``read``, or ``None`` if its data could not be fetched."""
    try:
        return read()
    except InputUnavailableError:
        return None


def none_if_denied[**P](make: Callable[P, list[Plain]]) -> Callable[P, list[Plain]]:
    """Give a fragment for one upstream no resources if the token may not read it.

    Envoy would otherwise keep them from an earlier stream, with frozen endpoints.
    """

    def made(*args: P.args, **more: P.kwargs) -> list[Plain]:
        try:
            return make(*args, **more)
        except ChainDeniedError:
            return []

    return made


class Trust(NamedTuple):
    """The trust domain and the CA root certificates of the mesh."""

    domain: str
    roots: str
    """The root certificates, in PEM format."""


MESH_GATEWAY = ""
"""Takes the place of a service name to select the certificate of mesh gateways."""


class Exposed(NamedTuple):
    """An HTTP path that a proxy exposes without mTLS on a separate port."""

    port: int
    path: str
    local: int
    """The local port on which the service serves the exposed path."""
    protocol: str
    for_checks: bool = True
    """Whether only the agent may request the path."""


@hide_secrets
class Proxy(Struct, frozen=True, dict=True):
    """A proxy service with its effective settings."""

    service: NodeService
    token: SecretStr
    """The ACL token that reads the data for this proxy's configuration."""
    checked: tuple[Exposed, ...] = ()
    """The paths that are exposed for health checks."""
    has_central_config: bool = True
    """False while ACLs keep the agent from merging config entries into the settings."""

    def __hash__(self) -> int:
        return hash(self.service.id)

    @cached_property
    def settings(self) -> ProxyConfig:
        """The service's ``Proxy`` block."""
        return self.service.proxy_config

    @property
    def config(self) -> Plain:
        """The free-form ``Config`` map of the ``Proxy`` block."""
        return normalized(self.settings.config)


class Settings(NamedTuple):
    """The agent settings that apply to all of its proxies."""

    datacenter: str
    address: str
    """The agent's IP address, which may request the paths exposed for checks."""
    default_allows: bool = True
    """Whether connections that match no intention are allowed."""
    dns_domain: str = "consul"


class Inputs:
    """Provides data, such as certificates, to a function that builds xDS resources.

    Every read is recorded, so that the resources can be rebuilt when the data changes.
    """

    def __init__(
        self, known: Mapping[InputKey, Any], settings: Settings, token: str
    ) -> None:
        self._known = known
        self.settings = settings
        self._token = token
        self.read: dict[InputKey, Any] = {}
        """The data that was read, by key; ``None`` if it has not been fetched yet."""
        self.problems: dict[str, None] = {}
        """The reasons why some xDS configuration was omitted, as an ordered set."""
        self.attached: dict[str, Plain] = {}
        """The secrets to which the function's resources refer, by name."""

    def attach(self, *secrets: Plain) -> None:
        """Add secrets to the resources that the function returns."""
        self.attached |= {secret["name"]: secret for secret in secrets}

    def report(self, problem: str) -> None:
        """Record why some xDS configuration was omitted, for the agent's log."""
        self.problems[problem] = None

    def repeat(self, reads: Mapping[InputKey, Any]) -> bool:
        """Record the reads of another token, if this token gets equal data for all."""
        own: dict[InputKey, Any] = {}
        for key, value in reads.items():
            own_key = key._replace(token=self._token) if key.token else key
            own[own_key] = self._known.get(own_key)
            if value is None or own[own_key] != value:
                return False
        self.read.update(own)
        return True

    def trust(self) -> Trust:
        """Return the trust domain and the CA root certificates."""
        return self._get(InputKey("trust"))

    def system_roots(self) -> str:
        """Return the CA certificates that the agent's host trusts, in PEM format."""
        return self._get(InputKey("system-roots"))

    def peers(self, service: str = "") -> dict[str, Trust]:
        """Return the trust of the peers that can call a service, or of all peers."""
        by_peer: dict[str, Trust] = self._get(
            InputKey("peers", service, token=self._token)
        )
        own = self.trust().domain
        return {peer: trust for peer, trust in by_peer.items() if trust.domain != own}

    def imported(self) -> list[ScopedName]:
        """Return the mesh services that peers export to this cluster."""
        return self._get(InputKey("imported", token=self._token))

    def exported(self) -> dict[str, tuple[str, ...]]:
        """Return the peers of each mesh service that this cluster exports."""
        return self._get(InputKey("exported", token=self._token))

    def dialed_peers(self) -> dict[str, list[str]]:
        """Return the addresses of the peers that this cluster dials, by server name."""
        return self._get(InputKey("dialed", token=self._token))

    def exported_name(self, service: str, peer: str) -> str:
        """Return the SNI with which a peer calls a local service."""
        return f"{service}.default.default.{peer}.external.{self.trust().domain}"

    def leaf(self, service: str, dns_names: tuple[str, ...] = ()) -> IssuedCert:
        """Return a service's leaf certificate and private key."""
        return self._get(InputKey("leaf", service, "", dns_names, self._token))

    def chain(
        self,
        service: str,
        datacenter: str = "",
        protocol: str = "",
        timeout: int = 0,
        gateway: str = "",
    ) -> CompiledDiscoveryChain:
        """Return a service's compiled discovery chain.

        ``protocol``, ``timeout`` and ``gateway`` override the chain's protocol, connect
        timeout and mesh gateway mode.
        """
        detail = (protocol, timeout, gateway)
        return self._get(InputKey("chain", service, datacenter, detail, self._token))

    def instances(
        self,
        service: ScopedName,
        datacenter: str = "",
        expression: str = "",
        *,
        connect: bool = True,
    ) -> list[CheckServiceNode]:
        """Return the instances of a service.

        If ``connect`` is true, return the instances that accept mesh connections for
        the service.
        """
        datacenter = self._unless_local(datacenter)
        name, scope = service
        detail = (expression, connect)
        return self._get(
            InputKey("instances", name, datacenter, detail, self._token, scope)
        )

    def query(self, name: str, datacenter: str = "") -> QueryResult | None:
        """Return the result of a prepared query, or ``None`` if it does not exist."""
        datacenter = self._unless_local(datacenter)
        return self._get(InputKey("query", name, datacenter, token=self._token))

    def intentions(self, service: str) -> list[Intention]:
        """Return the intentions for a destination service, highest precedence first."""
        return self._get(InputKey("intentions", service, token=self._token))

    def reachable(self, service: str) -> list[str]:
        """Return the services that a service's transparent proxy may connect to."""
        return self._get(InputKey("reachable", service, token=self._token))

    def dialed_directly(self) -> frozenset[str]:
        """Return the lowercase services whose defaults set ``DialedDirectly``."""
        return self._get(InputKey("direct", token=self._token))

    def destinations(self, service: str) -> list[str]:
        """Return the destinations that a service's transparent proxy may connect to."""
        return self._get(InputKey("destinations", service, token=self._token))

    def entry[E: Entry](self, kind: type[E], name: str = "") -> E:
        """Return a config entry, which has only zero values if it does not exist."""
        name = kind.FIXED_NAME or name
        return self._get(InputKey("entry", name, "", (kind,), self._token))

    def entries[E: Entry](self, kind: type[E]) -> dict[str, E]:
        """Return all config entries of a kind, by their names in lower case."""
        return self._get(InputKey("entries", kind.KIND, "", (kind,), self._token))

    def gateway_services(self, gateway: str) -> list[GatewayService]:
        """Return the services of an ingress or terminating gateway."""
        return self._get(InputKey("served", gateway, token=self._token))

    def services(self) -> list[str]:
        """Return the names of all services of this datacenter."""
        return self._get(InputKey("services", token=self._token))

    def gateways(self, datacenter: str) -> list[CheckServiceNode]:
        """Return the mesh gateways of a datacenter."""
        datacenter = self._unless_local(datacenter)
        return self._get(InputKey("gateways", "", datacenter, token=self._token))

    def federated_gateways(self) -> dict[str, list[CheckServiceNode]]:
        """Return the mesh gateways in each datacenter's federation state."""
        return self._get(InputKey("federation", token=self._token))

    def datacenters(self) -> list[str]:
        """Return the names of all datacenters."""
        return self._get(InputKey("datacenters", token=self._token))

    def uri(self, service: ScopedName, datacenter: str = "") -> str:
        """Return the SPIFFE ID in a service's leaf certificate."""
        return ServiceName(
            trust_domain=self.trust().domain,
            datacenter=datacenter or self.settings.datacenter,
            service=service.name,
        ).uri

    def server_name(self, service: ScopedName) -> str:
        """Return the SNI of a service in this datacenter."""
        return f"{service.name}.default.{self.sni_suffix(self.settings.datacenter)}"

    def sni_suffix(self, datacenter: str) -> str:
        """Return the suffix of the SNI of every service in a datacenter."""
        return f"{datacenter}.internal.{self.trust().domain}"

    def _unless_local(self, datacenter: str) -> str:
        return "" if datacenter == self.settings.datacenter else datacenter

    def _get(self, key: InputKey) -> Any:
        known = self.read[key] = self._known.get(key)
        if known is None:
            raise MissingError(key)
        value = known[0]
        if isinstance(value, InputUnavailableError):
            self.report(f"cannot read {key.what} {key.name}".strip() + f": {value}")
            # The stored error must not collect a traceback for each read.
            raise type(value)(*value.args)
        return value
