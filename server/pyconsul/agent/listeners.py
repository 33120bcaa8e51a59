"""The HTTP, HTTPS and DNS listeners of an agent."""

from __future__ import annotations

import contextlib
import logging
import sys
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from pyconsul.acl.resolver import Resolver
from pyconsul.agent.cluster.delegate import AgentDelegate
from pyconsul.agent.listener_options import (
    dns_options,
    explain_bind_errors,
    http_options,
    set_socket_permissions,
    ui_path,
)
from pyconsul.agent.local.identities import Identity
from pyconsul.agent.local.tokens import AgentTokens
from pyconsul.agent.metrics.collectors import Collectors
from pyconsul.agent.tls_files import AgentTls
from pyconsul.config.model import AgentConfig
from pyconsul.config.redaction import redact_arguments
from pyconsul.dns.options import DnsOptions
from pyconsul.dns.server import DnsServer
from pyconsul.http.routes import debug, snapshot
from pyconsul.http.routes.agent.api import AgentApi
from pyconsul.http.routes.all import add_agent_routes, build_routes
from pyconsul.http.wire.server import HttpServer
from pyconsul.types.durations import SECOND
from pyconsul.types.messages import Caller
from pyconsul.ui import routes as ui
from pyconsul_support.system.listen import Listener, ListeningSockets

if TYPE_CHECKING:
    from pyconsul.advice.recorder import Recorder

log = logging.getLogger("agent")


class Listeners:
    """Owns the agent's HTTP server and one DNS server per address."""

    def __init__(
        self,
        config: AgentConfig,
        caller: Caller,
        agent: AgentApi,
        delegate: AgentDelegate,
        collectors: Collectors,
        tokens: AgentTokens,
        tls: AgentTls,
        resolver: Resolver,
        sockets: ListeningSockets | None = None,
    ) -> None:
        self._config = config
        self._tls = tls
        options = http_options(config)
        routes = build_routes(options, ui_path=ui_path(config), ui_folder=config.ui_dir)
        add_agent_routes(routes, agent)
        if ui_path(config) and not config.ui_dir:
            ui.add_routes(routes, ui_path(config))
        snapshot.add_routes(routes, delegate.snapshots)
        if config.enable_debug or config.dev_mode:
            debug.add_routes(routes, agent, redact_arguments(sys.orig_argv))
        self.http = HttpServer(caller, routes, options, resolver)
        self.http.sockets = sockets = sockets or ListeningSockets()
        self.http.app.has_lease = delegate.can_serve_cached
        self.http.app.contact_ms = delegate.cached_contact_ms
        self.http.app.agent_cache.views = delegate.views
        if config.audit.enabled:
            from pyconsul.http.audit.log import AuditLog

            self.http.audit = AuditLog(
                config.audit, self.http.app, lambda token: token in tokens.known
            )
        collectors.add_http(self.http)
        self._tokens = tokens
        self._dns: list[DnsServer] = []
        self._dns_addrs = config.dns_addrs if config.ports.dns > 0 else ()
        # A server also answers DNS queries over gRPC, even without a DNS port.
        has_grpc = config.server and max(config.ports.grpc, config.ports.grpc_tls) > 0
        for _ in range(max(len(self._dns_addrs), has_grpc)):
            server = DnsServer(
                caller, self._dns_options(config), tokens=resolver, views=delegate.views
            )
            server.sockets = sockets
            collectors.add_dns(server, config.node_name)
            self._dns.append(server)
        # Cached responses are valid only while leadership is unchanged.
        delegate.on_leader_change.append(lambda _: self._clear_caches())

        tokens.on_change.append(self._apply_tokens)
        self._apply_tokens()

    @property
    def grpc_dns(self) -> DnsServer:
        """The DNS server that answers the queries on a server's gRPC ports."""
        return self._dns[0]

    @property
    def dns(self) -> dict[Listener, DnsServer]:
        """The DNS servers that have a port."""
        return {
            Listener("dns", address.strip("[]"), self._config.ports.dns): server
            for address, server in zip(self._dns_addrs, self._dns, strict=False)
        }

    def set_log_level(self, level: int) -> None:
        """Log each HTTP request if ``level`` includes debug messages."""
        self.http.logs_requests = level <= logging.DEBUG

    def record_uses(self, recorder: Recorder) -> None:
        """Pass the requests that need no RPC, such as cache hits, to ``recorder``.

        It records the ACL permissions that they use, for least-privilege advice.
        """
        self.http.app.recorder = recorder
        self.http.app.agent_cache.on_reply = recorder.on_reply
        for server in self._dns:
            server.query_cache.on_reply = recorder.on_reply

    def _apply_tokens(self) -> None:
        """Apply the agent's current default token and DNS token to the listeners."""
        self.http.app.default_token = self._tokens.secret(Identity.REQUEST)
        for server in self._dns:
            server.reconfigure(self._dns_options(self._config))

    def _dns_options(self, config: AgentConfig) -> DnsOptions:
        return replace(dns_options(config), token=self._tokens.secret(Identity.DNS))

    def _clear_caches(self) -> None:
        self.http.app.invalidate_cache()
        for server in self._dns:
            server.cache.clear()

    async def open_audit_log(self, closing: contextlib.AsyncExitStack) -> None:
        """Open the audit log if it is enabled; raises ``StartError``."""
        if self.http.audit is not None:
            closing.push_async_callback(self.http.audit.close)
            await self.http.audit.open()

    def reserve(self) -> None:
        """Bind all addresses without serving them; raises ``StartError``."""
        config = self._config
        for key, server in self.dns.items():
            with explain_bind_errors("udp", key.host, key.port):
                for sock in server.bind(key.host, key.port):
                    sock.close()
        for role, addresses, port in (
            ("http", config.http_addrs, config.ports.http),
            ("https", config.https_addrs, config.ports.https),
        ):
            for address in addresses if port > 0 else ():
                key = Listener(role, address.strip("[]"), port)
                is_unix = role == "http" and address.startswith("unix://")
                if is_unix:
                    key = Listener("unix", address.removeprefix("unix://"), 0)
                with explain_bind_errors("unix" if is_unix else "tcp", key.host, port):
                    self.http.bind(key).close()
                if is_unix:
                    settings: dict[str, Any] = config.raw.get("unix_sockets") or {}
                    set_socket_permissions(key.host, settings)

    async def start(self, closing: contextlib.AsyncExitStack) -> None:
        """Open the DNS, HTTP and HTTPS listeners; raises ``StartError``.

        They are closed when the exit stack ``closing`` exits.
        """
        config = self._config
        for address, server in zip(self._dns_addrs, self._dns, strict=False):
            host = address.strip("[]")
            with explain_bind_errors("udp", host, config.ports.dns):
                await server.start(host, config.ports.dns)
            closing.push_async_callback(server.stop)
            log.info("Started DNS server: address=%s:%d", address, config.ports.dns)
        closing.push_async_callback(self.http.stop)
        port = config.ports.http
        for address in config.http_addrs if port > 0 else ():
            if address.startswith("unix://"):
                path = address.removeprefix("unix://")
                with explain_bind_errors("unix", path, 0):
                    await self.http.start_unix(path)
                set_socket_permissions(path, config.raw.get("unix_sockets") or {})
                continue
            host = address.strip("[]")
            with explain_bind_errors("tcp", host, port):
                await self.http.start(host, port)
            log.info(
                "Starting server: address=%s:%d network=tcp protocol=http",
                address,
                port,
            )
        port = config.ports.https
        handshake_timeout_s = config.limits.https_handshake_timeout / SECOND
        for address in config.https_addrs if port > 0 else ():
            host = address.strip("[]")
            with explain_bind_errors("tcp", host, port):
                await self.http.start(
                    host, port, self._tls.https_context, handshake_timeout_s
                )
            log.info(
                "Starting server: address=%s:%d network=tcp protocol=https",
                address,
                port,
            )

    def reconfigure(self, config: AgentConfig) -> None:
        """Apply a reloaded configuration and clear the response caches."""
        self._config = config
        app = self.http.app
        app.options = replace(
            app.options,
            max_conns_per_client=config.limits.http_max_conns_per_client,
            discovery_max_stale=config.discovery_max_stale,
        )
        cache = config.cache
        app.agent_cache.limit(cache.entry_fetch_rate, cache.entry_fetch_max_burst)
        app.invalidate_cache()
        for server in self._dns:
            server.reconfigure(self._dns_options(config))
