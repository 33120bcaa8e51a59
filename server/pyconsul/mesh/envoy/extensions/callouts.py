"""The servers that Envoy calls for an extension, such as an authorizer."""

from __future__ import annotations

import re

from pyconsul.mesh.envoy import clusters
from pyconsul.mesh.envoy.addresses import address
from pyconsul.mesh.envoy.extensions.arguments import check_choice
from pyconsul.mesh.envoy.extensions.base import Callout
from pyconsul.mesh.envoy.inputs import Plain
from pyconsul.mesh.envoy.settings import CONNECT_TIMEOUT, seconds
from pyconsul.mesh.proxy_keys import PORT_MAX
from pyconsul.types.durations import MILLISECOND, SECOND
from pyconsul.types.records import Duration, Record
from pyconsul.types.wire_fields import wire_name

_LOOPBACK = re.compile(r"(localhost|127\.0\.0\.1|\[::1\]|::1):([0-9]{1,5})")
_HEADER_NAME = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
_CONTROL = re.compile(r"[\0\r\n]")


def local_cluster(_: object, callout: Callout) -> list[Plain]:
    """Return the cluster of a local server, as a fragment."""
    place = address(callout.host, callout.port)
    cluster = clusters.static_cluster(callout.name, CONNECT_TIMEOUT, place)
    cluster |= clusters.protocol_options("grpc" if callout.is_grpc else "")
    if callout.host == "localhost":
        cluster |= {"type": "STRICT_DNS", "dns_lookup_family": "V4_PREFERRED"}
    return [cluster]


class Service(Record, frozen=True, kw_only=True):
    """A service in the mesh."""

    name: str = ""
    namespace: str = ""
    partition: str = ""

    def validate(self, where: str) -> None:
        """Raise ``ValueError`` unless this names one local service."""
        if self.name in ("", "*"):
            raise ValueError(f"{where}.Name must be the name of one service")
        check_choice(f"{where}.Namespace", self.namespace, "", "default")
        check_choice(f"{where}.Partition", self.partition, "", "default")


class Target(Record, frozen=True, kw_only=True):
    """The address of a server."""

    service: Service = Service()
    uri: str = wire_name("URI", "")
    timeout: Duration = 0

    def validate(self, where: str) -> None:
        """Raise ``ValueError`` unless there is exactly one usable address."""
        if bool(self.service.name) == bool(self.uri):
            raise ValueError(f"{where} needs either Service.Name or URI")
        if self.service.name:
            self.service.validate(f"{where}.Service")
        elif not (match := _LOOPBACK.fullmatch(self.uri)) or not (
            0 < int(match[2]) <= PORT_MAX
        ):
            raise ValueError(
                f"{where}.URI must be localhost:PORT, 127.0.0.1:PORT or [::1]:PORT, "
                "because its traffic is not encrypted; use Service for another host"
            )

    def callout(self, label: str, *, is_grpc: bool) -> Callout:
        """Return the server; ``label`` starts the name of a local server's cluster."""
        if self.service.name:
            return Callout(self.service.name, is_grpc)
        host, _, port = self.uri.rpartition(":")
        # A proxy can have several extensions of one kind.
        name = f"{label}_{'grpc' if is_grpc else 'http'}_{host}_{port}"
        name = re.sub(r"\W", "_", name)
        return Callout("", is_grpc, name, host.strip("[]"), int(port))


class Header(Record, frozen=True, kw_only=True):
    """An HTTP header or gRPC metadata."""

    key: str = ""
    value: str = ""


def headers(given: list[Header] | None) -> list[Plain]:
    """Return Envoy's ``HeaderValue`` messages."""
    return [{"key": header.key, "value": header.value} for header in given or ()]


def check_headers(where: str, given: list[Header] | None) -> None:
    """Raise ``ValueError`` for a header that Envoy would reject."""
    for at, header in enumerate(given or ()):
        if not _HEADER_NAME.fullmatch(header.key) or _CONTROL.search(header.value):
            raise ValueError(f"{where}[{at}] needs a header name and a one-line Value")


class GrpcService(Record, frozen=True, kw_only=True):
    """A gRPC server."""

    target: Target = Target()
    authority: str = ""
    initial_metadata: list[Header] | None = None

    def validate(self, where: str) -> None:
        """Validate the address and the metadata."""
        self.target.validate(f"{where}.Target")
        check_headers(f"{where}.InitialMetadata", self.initial_metadata)

    def message(self, cluster: str, timeout: int = 0) -> Plain:
        """Return Envoy's ``GrpcService`` message; ``timeout`` is the default."""
        timeout = self.target.timeout or timeout
        # Envoy's default is the cluster name, in which "~" is not a valid host.
        authority = self.authority or self.target.uri or self.target.service.name
        return {
            "envoy_grpc": {"cluster_name": cluster, "authority": authority},
            "initial_metadata": headers(self.initial_metadata),
            **({"timeout": seconds(timeout)} if timeout else {}),
        }


class BackOff(Record, frozen=True, kw_only=True):
    """The pauses between retries."""

    base_interval: Duration = SECOND
    max_interval: Duration = 30 * SECOND


class RetryPolicy(Record, frozen=True, kw_only=True):
    """How often Envoy repeats a call."""

    num_retries: int = 1
    retry_back_off: BackOff = BackOff()

    def validate(self, where: str) -> None:
        """Validate the pauses."""
        pauses = self.retry_back_off
        if not MILLISECOND <= pauses.base_interval <= pauses.max_interval:
            raise ValueError(
                f"{where}.RetryBackOff.BaseInterval must be from 1ms to MaxInterval"
            )

    @property
    def message(self) -> Plain:
        """Envoy's ``RetryPolicy`` message."""
        pauses = {
            "base_interval": seconds(self.retry_back_off.base_interval),
            "max_interval": seconds(self.retry_back_off.max_interval),
        }
        return {"num_retries": self.num_retries, "retry_back_off": pauses}
