"""The template functions that turn service instances into load balancer servers."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, cast

from msgspec import Struct

from pyconsul_client.queries import Query
from pyconsul_support.formats.host_port import PORT_MAX, join_host_port
from pyconsul_template.data.lookups import QueryTracker
from pyconsul_template.data.pending import PENDING, NotReady
from pyconsul_template.data.records import Instance
from pyconsul_template.functions.grouping import HelperError
from pyconsul_template.functions.helpers import camel_case
from pyconsul_template.functions.server_names import (
    AnyInstance,
    checked_instance,
    digest,
    server_name,
)
from pyconsul_template.hosts import parse_host

_NAMES = ("haproxy_servers", "nginx_servers", "host_port", "server_name")
NAMES = frozenset((*_NAMES, *map(camel_case, _NAMES)))
HAPROXY_WEIGHT_MAX = 256
NGINX_WEIGHT_MAX = 1000
"""nginx has no limit, but consistent hashing needs memory for each unit of weight."""
NGINX_PLACEHOLDER = "server 127.0.0.1:9 down;"
"""nginx rejects an upstream without servers."""
_NEXT_LINE = "\n  "


class _Server(Struct, gc=False):
    instance: AnyInstance
    host: str
    is_ip: bool
    weight: int

    @property
    def address(self) -> str:
        return join_host_port(self.host, self.instance.port)


class Balancers:
    """The functions of one template, which report unusable instances to ``tracker``."""

    def __init__(self, tracker: QueryTracker) -> None:
        self._tracker = tracker

    def filters(self) -> dict[str, Callable[..., Any]]:
        """Return the Jinja2 filters.

        They are not also functions, which would hide a variable named ``server_name``.
        """
        return {name: getattr(self, name) for name in _NAMES}

    def go_functions(self) -> dict[str, tuple[Callable[..., Any], str]]:
        """Return the Go template functions with their parameter types."""
        return {
            "haproxyServers": (_piped(self.haproxy_servers), "aa?"),
            "nginxServers": (_piped(self.nginx_servers), "aa?"),
            "hostPort": (self.host_port, "a"),
            "serverName": (server_name, "a"),
        }

    server_name = staticmethod(server_name)

    def host_port(self, instance: object) -> str:
        """Return an instance's ``HOST:PORT``, or ``""`` if it is unusable."""
        server = self._server(checked_instance(instance))
        return server.address if server else ""

    def haproxy_servers(self, instances: object, options: object = "") -> str:
        """Return a ``server`` line for each usable instance."""
        suffix = _suffix(options)
        return _NEXT_LINE.join(
            f"server {name} {server.address} weight {server.weight}"
            # Without "none", a name that does not resolve makes the file invalid.
            f"{'' if server.is_ip else ' init-addr last,libc,none'}{suffix}"
            for name, server in self._servers(instances, HAPROXY_WEIGHT_MAX).items()
        )

    def nginx_servers(self, instances: object, options: object = "") -> Any:
        """Return the ``server`` directives of an upstream."""
        suffix = _suffix(options)
        servers = self._servers(instances, NGINX_WEIGHT_MAX).values()
        resolved = [self._addresses(server) for server in servers]
        if any(hosts is PENDING for hosts in resolved):
            return PENDING
        lines = (
            f"server {join_host_port(host, server.instance.port)} "
            f"{f'weight={server.weight}' if server.weight else 'down'}{suffix};"
            for server, hosts in zip(servers, resolved, strict=True)
            for host in hosts
        )
        return _NEXT_LINE.join(lines) or NGINX_PLACEHOLDER

    def _addresses(self, server: _Server) -> list[str]:
        """Resolve a host, because nginx rejects a file with a name that is unknown."""
        if server.is_ip:
            return [server.host]
        hosts = self._tracker.poll(Query(f"host:host {server.host}", blocking=False))
        if hosts is not PENDING and not hosts:
            self._skip(server.instance, f"its host name {server.host} does not resolve")
        return hosts

    def _servers(self, instances: object, weight_max: int) -> dict[str, _Server]:
        """Return the usable instances by name, with weights up to ``weight_max``."""
        if isinstance(instances, str) or not isinstance(instances, Iterable | None):
            kind = type(instances).__name__
            raise HelperError(f'expected a list such as service("NAME"), not a {kind}')
        servers: dict[str, _Server] = {}
        for value in cast("Iterable[object]", instances or ()):
            if value is PENDING:
                raise NotReady
            if server := self._server(checked_instance(value)):
                name = server_name(value)
                if name in servers and servers[name].address != server.address:
                    # Peered clusters can use the same names for everything.
                    name = f"{name}_{digest(server.address)}"
                servers.setdefault(name, server)
        largest = max((server.weight for server in servers.values()), default=0)
        if largest > weight_max:
            for server in servers.values():
                scaled = round(server.weight * weight_max / largest)
                server.weight = server.weight and max(scaled, 1)
        return servers

    def _server(self, instance: AnyInstance) -> _Server | None:
        if not (host := parse_host(instance.address)):
            address = f"its address {instance.address[:80]!r}"
            self._skip(instance, f"{address} is not a usable IP address or host name")
        elif not 0 < instance.port <= PORT_MAX:
            self._skip(instance, f"its port {instance.port} is not in 1-{PORT_MAX}")
        else:
            return _Server(instance, *host, _weight(instance))
        return None

    def _skip(self, instance: AnyInstance, reason: str) -> None:
        self._tracker.skipped.append(
            f"instance {instance.id[:128]!r} of {instance.name[:80]!r} on node "
            f"{instance.node[:80]!r} is left out: {reason}"
        )


def _weight(instance: AnyInstance) -> int:
    if not isinstance(instance, Instance):
        return 1
    if instance.status == "warning":
        return max(instance.weights["Warning"], 0)
    # A template lists critical instances only because it wants to use them.
    return max(instance.weights["Passing"], 1)


def _suffix(options: object) -> str:
    if options is PENDING:
        raise NotReady
    if not isinstance(options, str) or len(options.strip().splitlines()) > 1:
        raise HelperError("options must be one line of text")
    return f" {options.strip()}".rstrip()


def _piped(function: Callable[..., Any]) -> Callable[..., Any]:
    """Move the instances to the last argument, where a Go pipeline passes them."""

    def call(*args: Any) -> Any:
        return function(args[-1], *args[:-1])

    return call
