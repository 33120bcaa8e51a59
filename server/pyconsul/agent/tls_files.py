"""Loading and reloading of the agent's TLS certificates and contexts."""

from __future__ import annotations

import logging
import ssl
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from pyconsul.config.model import AgentConfig
from pyconsul.config.tls import (
    LISTENERS,
    openssl_ciphers,
    tls_settings,
    wants_certificate,
)
from pyconsul.net.tls import Alpn, IssuedCertificate, OutgoingTls, TlsFiles
from pyconsul.types.errors import StartError

log = logging.getLogger("agent")
RPC = "internal_rpc"


class ReceivedTls(msgspec.Struct, frozen=True):
    """The certificates and TLS settings that an agent receives from the servers.

    They supplement the TLS files in the agent's configuration.
    """

    certificate: IssuedCertificate | None = None
    servers: str = ""
    """The PEM CA certificates that sign the servers' certificates."""
    agents: str = ""
    """The mesh CA roots, in PEM format, that sign the agents' auto-encrypt
    certificates.
    """
    verify_server_hostname: bool = False
    """Whether the servers require agents to verify server host names."""


class CertificateState(msgspec.Struct, kw_only=True):
    """An agent's certificate and its renewal, for a restart in place."""

    settings: str
    """The configuration from which the certificate was requested."""
    received: ReceivedTls
    due: int
    expires_at: int
    root: str


def tls_files(config: AgentConfig, listener: str = "") -> TlsFiles:
    """Return the TLS files and options configured for a listener, such as ``https``.

    An empty ``listener`` returns the default TLS settings.
    """
    settings = tls_settings(config.raw, listener)
    return TlsFiles(
        settings.ca_file,
        settings.ca_path,
        settings.cert_file,
        settings.key_file,
        newest_only=settings.min_version == "tls13",
        ciphers=openssl_ciphers(settings.cipher_suites),
        verify_incoming=settings.verify_incoming,
    )


def _grpc_files(config: AgentConfig) -> TlsFiles:
    """Return the gRPC TLS files, falling back to the HTTPS certificate and key."""
    files, https = tls_files(config, "grpc"), tls_files(config, "https")
    if files.cert_file:
        return files
    return replace(files, cert_file=https.cert_file, key_file=https.key_file)


def server_names(
    config: AgentConfig, datacenter: str, given: ReceivedTls | None = None
) -> Sequence[str] | None:
    """Return the names to accept in the certificate of a server in ``datacenter``.

    ``given`` holds the TLS settings received from the servers, which can turn on name
    verification. An empty result means that the name is not verified. ``None`` means
    that outgoing connections do not use TLS.
    """
    settings = tls_settings(config.raw, RPC)
    if not settings.verify_outgoing and not wants_certificate(config.raw):
        return None
    if not settings.verify_server_hostname and not (
        given and given.verify_server_hostname
    ):
        return ()
    return (f"server.{datacenter}.{config.domain.rstrip('.')}",)


class LoadedTls(msgspec.Struct, frozen=True):
    """The agent's TLS contexts for HTTPS, gRPC and RPC, which are loaded together."""

    config: AgentConfig
    given: ReceivedTls
    https: ssl.SSLContext
    grpc: ssl.SSLContext
    grpc_verifies_clients: bool
    """Whether gRPC clients must present a certificate."""
    incoming: ssl.SSLContext
    newcomers: ssl.SSLContext
    outgoing: ssl.SSLContext
    rpc: TlsFiles
    from_gateways: ssl.SSLContext | None
    to_gateways: Mapping[Alpn, ssl.SSLContext]


class AgentTls:
    """Holds the current TLS contexts for all of the agent's listeners and clients.

    Reloading has two steps. ``load`` reads the files and can fail. ``apply`` then
    switches all new connections to the new contexts at once. Thus a certificate and key
    that are only partly written never take effect.
    """

    def __init__(self, config: AgentConfig) -> None:
        """Load the TLS files named in ``config``, or raise ``StartError`` on failure.

        ``given`` holds any certificates and TLS settings received from the servers.
        """
        self._current = load(config, ReceivedTls())
        self.on_change: list[Callable[[], None]] = []
        """Callbacks that run after the TLS contexts are replaced."""

    def load(self, config: AgentConfig) -> LoadedTls:
        """Load the configured TLS files without applying them; raises StartError."""
        return load(config, self._current.given)

    def apply(self, loaded: LoadedTls) -> None:
        """Switch to newly loaded TLS contexts and run the change callbacks."""
        self._current = loaded
        for changed in self.on_change:
            changed()

    def apply_received(self, given: ReceivedTls) -> None:
        """Start using the certificates and TLS settings that the servers have sent.

        Nothing happens if they are unchanged. Raises ``StartError`` if they cannot be
        loaded.
        """
        if given != self._current.given:
            self.apply(load(self._current.config, given))

    def reload(self) -> None:
        """Reload and apply the TLS files; raises ``StartError``."""
        self.apply(self.load(self._current.config))

    @property
    def given(self) -> ReceivedTls:
        """The certificates and TLS settings that the servers sent to this agent."""
        return self._current.given

    def server_cas(self) -> list[str]:
        """Return the loaded CA certificates that verify the servers, in PEM format."""
        loaded = self._current.outgoing.get_ca_certs(binary_form=True)
        return [*map(ssl.DER_cert_to_PEM_cert, loaded)]

    def paths(self) -> set[Path]:
        """Return the configured TLS file paths, which the agent watches for changes."""
        used = (
            tls_files(self._current.config, listener) for listener in (*LISTENERS, "")
        )
        return {
            Path(path)
            for tls in used
            for path in (tls.ca_file, tls.ca_path, tls.cert_file, tls.key_file)
            if path
        }

    # -- implementation of ``IncomingTls`` and ``DialingTls``

    def https_context(self) -> ssl.SSLContext:
        """Return the server context for HTTPS."""
        return self._current.https

    def grpc_context(self) -> ssl.SSLContext:
        """Return the server context for gRPC; this is safe to call from any thread."""
        return self._current.grpc

    @property
    def grpc_verifies_clients(self) -> bool:
        """Whether gRPC clients must present a certificate."""
        return self._current.grpc_verifies_clients

    @property
    def accepts_tls(self) -> bool:
        """Whether the RPC port accepts TLS."""
        return self._current.rpc.accepts_tls

    @property
    def complete(self) -> bool:
        """Whether both a certificate and a CA are configured for RPC."""
        return self._current.rpc.complete

    @property
    def verify_incoming(self) -> bool:
        """Whether clients of the RPC port must present a certificate."""
        return self._current.rpc.verify_incoming

    def server_context(self, *, newcomers: bool = False) -> ssl.SSLContext:
        """Return the TLS context for inbound RPC connections.

        If ``newcomers`` is true, the context does not request a client certificate.
        That context is for agents that do not have a certificate yet.
        """
        return self._current.newcomers if newcomers else self._current.incoming

    def client_context(self) -> ssl.SSLContext:
        """Return the client context for RPC connections to servers."""
        return self._current.outgoing

    def gateway_server_context(self) -> ssl.SSLContext:
        """Return the context for connections that arrive through mesh gateways."""
        assert self._current.from_gateways, "federation through gateways is disabled"
        return self._current.from_gateways

    def gateway_client_context(self, alpn: Alpn) -> ssl.SSLContext:
        """Return the context for a connection through mesh gateways."""
        return self._current.to_gateways[alpn]

    def names(self, datacenter: str = "") -> Sequence[str] | None:
        """Return the names to accept in the certificate of a server in ``datacenter``.

        The default is the local datacenter. An empty result means that the name is not
        verified. ``None`` means that outgoing connections do not use TLS.
        """
        config, given = self._current.config, self._current.given
        return server_names(config, datacenter or config.datacenter, given)

    def outgoing(
        self, names: Callable[[str, int], Sequence[str] | None] | None = None
    ) -> OutgoingTls:
        """Return the TLS settings for outbound RPC connections.

        ``names`` returns the certificate names to accept for a host and port. By
        default, the servers of the local datacenter are accepted.
        """
        return OutgoingTls(
            self,
            names or (lambda host, port: self.names()),
            self._current.config.bind_addr,
        )


def load(config: AgentConfig, given: ReceivedTls) -> LoadedTls:
    """Build the agent's TLS contexts from the TLS files named in ``config``.

    ``given`` holds any certificates and TLS settings received from the servers. On
    failure, raises ``StartError`` with Consul's error message.
    """
    made = given.certificate
    https = tls_files(config, "https")
    https = replace(https, made=made, roots=given.servers + given.agents)
    grpc = replace(_grpc_files(config), made=made)
    rpc = replace(tls_files(config, RPC), made=made)
    # Do not trust the mesh roots for servers: any service can get a leaf from them.
    outgoing = replace(rpc, roots=given.servers)
    incoming = replace(rpc, roots=given.agents)
    alpn = Alpn if config.wan_through_gateways else ()
    try:
        return LoadedTls(
            config,
            given,
            https=https.https_context(),
            grpc=grpc.https_context("h2"),
            grpc_verifies_clients=grpc.verify_incoming,
            incoming=incoming.server_context(),
            newcomers=incoming.server_context(newcomers=True),
            outgoing=outgoing.client_context(),
            rpc=incoming,
            from_gateways=outgoing.gateway_server_context() if alpn else None,
            to_gateways={name: outgoing.client_context(name) for name in alpn},
        )
    except OSError as error:
        raise StartError(str(error)) from None


def warn_of_tls(config: AgentConfig) -> None:
    """Log a warning for each TLS misconfiguration that causes rejected connections.

    An example is an HTTPS port without a certificate.
    """
    # The servers issue the certificate later, but before the ports open.
    is_issued = wants_certificate(config.raw)
    has_any = tls_files(config, "https").cert_file or is_issued
    if config.ports.https > 0 and not has_any:
        log.warning("HTTPS rejects all connections: set cert_file and key_file")
    serves_peers = config.server and config.peering_enabled
    if config.ports.grpc_tls > 0 and not (
        serves_peers or _grpc_files(config).cert_file or is_issued
    ):
        log.warning(
            "ports.grpc_tls rejects all connections: set cert_file and key_file"
        )
    settings = tls_settings(config.raw, RPC)
    if settings.verify_incoming and not settings.verify_outgoing:
        log.warning(
            "verify_incoming rejects connections from agents with this "
            "configuration: also set verify_outgoing"
        )
