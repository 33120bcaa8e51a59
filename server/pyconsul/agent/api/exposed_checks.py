"""HTTP and gRPC checks that ask through a proxy (``expose.checks``).

An agent may not reach a service that listens for its own proxy alone. The proxy lets
the agent through, at a port for each path; where it does not, a check asks as usual.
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
from pyconsul_client.formats.host_port import split_host_port

log = logging.getLogger("agent")
_Path = tuple[str, int, str]
"""What a check asks for: a path, the port of the service, what is spoken there."""


def _asked(check: CheckDefinition) -> tuple[str, _Path] | None:
    """Return whom and what a check asks; raises ``ValueError`` for a wrong port.

    ``None``: it cannot go through the proxy, which would speak without TLS.
    """
    if check.http.startswith("http:"):
        url = urlsplit(check.http)
        return url.hostname or "", (url.path or "/", url.port or 80, "http")
    if check.grpc and not check.grpc_use_tls:
        host, port = split_host_port(check.grpc.partition("/")[0])
        return host, (HEALTH_CHECK, port, "http2")
    return None


class ExposedChecks:
    """Which checks ask at which ports of proxies."""

    def __init__(
        self,
        local: LocalState,
        definitions: Mapping[str, CheckDefinition],
        first: int,
        last: int,
        synchronise: Callable[[], None],
    ) -> None:
        """``first`` and ``last``: the ports there are."""
        self.places: dict[str, tuple[str, int]] = {}
        """Where checks ask, by their ids."""
        self._local = local
        self._definitions = definitions
        self._all = range(first, last + 1)
        self._synchronise = synchronise
        self._ports: dict[str, dict[_Path, int]] = {}
        """Those in use, by services."""

    def expose(self, service_id: str, host: str) -> tuple[Exposed, ...]:
        """Have the checks of a service ask its proxy, which listens at ``host``.

        With no ``host`` the proxy is where the service is.
        """
        old = self._ports.get(service_id, {})
        used = {port for paths in self._ports.values() for port in paths.values()}
        now: dict[_Path, int] = {}
        for check in self._local.checks_of(service_id):
            definition = self._definitions.get(check.check_id)
            with contextlib.suppress(ValueError):  # of the port: the check says it
                asked = _asked(definition) if definition else None
                if asked is None:
                    continue
                own_host, path = asked
                port = now.get(path) or old.get(path)
                port = port or next((one for one in self._all if one not in used), 0)
                if not port:
                    log.warning("no port to expose a check: check=%s", check.check_id)
                    continue
                used.add(port)
                now[path] = port
                self.places[check.check_id] = host or own_host, port
                self._show(check.check_id, port)
        self._ports[service_id] = now
        return tuple(Exposed(port, *path) for path, port in now.items())

    def hide(self, service_id: str) -> None:
        """Have the checks of a service ask it themselves again."""
        if self._ports.pop(service_id, None) is not None:
            for check in self._local.checks_of(service_id):
                self.forget(check.check_id)

    def forget(self, check_id: str) -> None:
        """Have a check ask the service: it is another one, or no more."""
        if self.places.pop(check_id, None) is not None:
            self._show(check_id, 0)

    def _show(self, check_id: str, port: int) -> None:
        if self._local.expose_check(check_id, port):
            self._synchronise()
