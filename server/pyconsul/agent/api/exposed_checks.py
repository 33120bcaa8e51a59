"""Routing of HTTP and gRPC checks through a proxy (``expose.checks``).

The agent cannot reach a service that listens only for its proxy, so the proxy exposes
each check path on a separate port. If that port is not available, the check connects to
the service directly.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Mapping
from urllib.parse import urlsplit

from pyconsul.agent.local.state import LocalState
from pyconsul.config.definitions import CheckDefinition
from pyconsul.lib.grpc import HEALTH_CHECK
from pyconsul.mesh.envoy.inputs import Exposed
from pyconsul_support.formats.host_port import split_host_port

log = logging.getLogger("agent")
_Path = tuple[str, int, str]
"""An endpoint that a check calls, as a (URL path, service port, protocol) tuple."""


def _check_target(check: CheckDefinition) -> tuple[str, _Path] | None:
    """Return the host that a check connects to, and its (path, port, protocol).

    Return ``None`` if the check is not plaintext HTTP or gRPC, because the proxy
    exposes only those. Raises ``ValueError`` for an invalid port.
    """
    if check.http.startswith("http:"):
        url = urlsplit(check.http)
        return url.hostname or "", (url.path or "/", url.port or 80, "http")
    if check.grpc and not check.grpc_use_tls:
        host, port = split_host_port(check.grpc.partition("/")[0])
        return host, (HEALTH_CHECK, port, "http2")
    return None


class ExposedChecks:
    """Assigns a sidecar proxy port to each health check that the proxy exposes."""

    def __init__(
        self,
        local: LocalState,
        definitions: Mapping[str, CheckDefinition],
        first: int,
        last: int,
        synchronise: Callable[[], None],
    ) -> None:
        """Create the allocator for proxy ports ``first`` to ``last``, inclusive.

        ``local`` holds the agent's services and checks, and ``definitions`` maps check
        IDs to check definitions. The callback ``synchronise`` requests a sync to the
        catalog.
        """
        self.addresses: dict[str, tuple[str, int]] = {}
        """The proxy host and port of each exposed check, by check ID."""
        self._local = local
        self._definitions = definitions
        self._all = range(first, last + 1)
        self._synchronise = synchronise
        self._ports: dict[str, dict[_Path, int]] = {}
        """The allocated proxy ports, by service ID and (path, port, protocol)."""

    def expose(self, service_id: str, host: str) -> tuple[Exposed, ...]:
        """Route a service's checks through its sidecar proxy.

        Return the URL paths that the proxy must expose, with their ports. ``host`` is
        the proxy's address. If ``host`` is empty, each check keeps its configured host.
        """
        old = self._ports.get(service_id, {})
        used = {port for paths in self._ports.values() for port in paths.values()}
        now: dict[_Path, int] = {}
        for check in self._local.checks_of(service_id):
            definition = self._definitions.get(check.check_id)
            # the check itself reports an invalid port
            with contextlib.suppress(ValueError):
                target = _check_target(definition) if definition else None
                if target is None:
                    continue
                own_host, path = target
                port = now.get(path) or old.get(path)
                port = port or next(
                    (exposed for exposed in self._all if exposed not in used), 0
                )
                if not port:
                    log.warning("no port to expose a check: check=%s", check.check_id)
                    continue
                used.add(port)
                now[path] = port
                self.addresses[check.check_id] = host or own_host, port
                self._set_exposed_port(check.check_id, port)
        self._ports[service_id] = now
        return tuple(Exposed(port, *path) for path, port in now.items())

    def restore(self, check_id: str, host: str, port: int) -> None:
        """Keep the route that a check had before a restart in place."""
        check, definition = self._local.check(check_id), self._definitions[check_id]
        with contextlib.suppress(ValueError):
            if check and port in self._all and (target := _check_target(definition)):
                self._ports.setdefault(check.service_id, {})[target[1]] = port
                self.addresses[check_id] = host, port
                self._set_exposed_port(check_id, port)

    def hide(self, service_id: str) -> None:
        """Stop routing a service's checks through its proxy."""
        if self._ports.pop(service_id, None) is not None:
            for check in self._local.checks_of(service_id):
                self.forget(check.check_id)

    def forget(self, check_id: str) -> None:
        """Stop routing a check through the proxy, because it was changed or removed."""
        if self.addresses.pop(check_id, None) is not None:
            self._set_exposed_port(check_id, 0)

    def _set_exposed_port(self, check_id: str, port: int) -> None:
        if self._local.expose_check(check_id, port):
            self._synchronise()
