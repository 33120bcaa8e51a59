"""Determine the address and TLS settings of the agent's xDS server for Envoy."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING

from pyconsul.cli.agent_client import Record
from pyconsul.cli.errors import CommandError
from pyconsul.lib.extras import install_advice
from pyconsul_client.commandline import Flags
from pyconsul_client.options import Options, from_flags, read_ca_directory
from pyconsul_support.platform.sockets import unix_socket

from .envoy_bootstrap import SocketAddress, host_port

if TYPE_CHECKING:
    import socket

_GRPC_PORT = 8502
_PROBE_TIMEOUT_S = 2
_CA_MAX = 1 << 20
_CONTEXT = "envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext"


class XdsEndpoint:
    """The address of the agent's xDS server and the settings to verify it over TLS."""

    def __init__(self, address: SocketAddress, options: Options, ca: str) -> None:
        self.address = address
        self._options = options
        self._ca = ca
        """CA certificates as PEM; empty if TLS or verification is disabled."""
        self.tls = False

    @property
    def _name(self) -> str:
        """The name to verify in the agent's TLS certificate.

        It is empty if the agent is local and no TLS server name is configured.
        """
        at = self.address
        host = "" if isinstance(at, str) else at[0]
        is_local = not host or host.startswith("127.") or host == "::1"
        return self._options.server_name or ("" if is_local else host)

    def transport(self) -> Record | None:
        """Return Envoy's TLS transport socket settings, or ``None`` without TLS."""
        if not self.tls:
            return None
        options, name = self._options, self._name
        common: Record = {
            "alpn_protocols": ["h2"],
            # As a client, Envoy uses at most TLS 1.2 by default.
            "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
        }
        if self._ca:
            trusted: Record = {"trusted_ca": {"inline_string": self._ca}}
            if name:
                kind = "IP_ADDRESS" if _is_address(name) else "DNS"
                wanted = {"san_type": kind, "matcher": {"exact": name}}
                trusted["match_typed_subject_alt_names"] = [wanted]
            common["validation_context"] = trusted
        if options.client_cert:
            # Pass file names, so that the key never appears in the printed bootstrap.
            common["tls_certificates"] = [
                {
                    "certificate_chain": _file(options.client_cert),
                    "private_key": _file(options.client_key),
                }
            ]
        typed: Record = {
            "@type": f"type.googleapis.com/{_CONTEXT}",
            "common_tls_context": common,
        }
        if name and not _is_address(name):
            typed["sni"] = name
        return {"name": "envoy.transport_sockets.tls", "typed_config": typed}

    def warn_if_unreachable(self) -> None:
        """Warn if the xDS server is unreachable, because Envoy would retry silently."""
        from pyconsul_support.system.terminal import hint

        try:
            with _connection(self.address) as sock:
                if self.tls:
                    self._handshake(sock)
        except OSError as error:
            at = self.address
            where = at if isinstance(at, str) else f"{at[0]}:{at[1]}"
            hint(
                f"Cannot reach the agent's xDS server at {where} "
                f"({error.strerror or error}). The agent needs ports.grpc and "
                "the mesh extra. Envoy will keep retrying."
            )

    def _handshake(self, sock: socket.socket) -> None:
        from pyconsul_support.outbound import tls_context

        name, ca = self._name, self._ca
        context = tls_context(ca, verify=bool(ca), check_hostname=bool(name))
        self._options.load_client_certificate(context)
        context.wrap_socket(sock, server_hostname=name or None).close()


def _connection(at: SocketAddress) -> socket.socket:
    import socket

    if not isinstance(at, str):
        return socket.create_connection(at, timeout=_PROBE_TIMEOUT_S)
    sock = unix_socket()
    sock.settimeout(_PROBE_TIMEOUT_S)
    try:
        sock.connect(at)
    except OSError:
        sock.close()
        raise
    return sock


def find_xds_endpoint(fetch_ports: Callable[[], Record], flags: Flags) -> XdsEndpoint:
    """Return the address and TLS settings of the agent's xDS server.

    The address comes from ``-grpc-addr``, from ``CONSUL_GRPC_ADDR``, or else from the
    port configuration that ``fetch_ports`` reads from the agent.
    """
    options = from_flags(flags, os.environ)
    given = flags.text("grpc-addr") or os.environ.get("CONSUL_GRPC_ADDR", "")
    scheme, separator, rest = given.rpartition("://")
    if separator and scheme not in ("http", "https", "unix"):
        raise CommandError(
            f'-grpc-addr: the scheme of "{given}" must be http://, https:// or unix://'
        )
    file = flags.text("grpc-ca-file") or os.environ.get("CONSUL_GRPC_CACERT", "")
    path = flags.text("grpc-ca-path") or os.environ.get("CONSUL_GRPC_CAPATH", "")
    # A Consul 1.10 agent uses TLS on its gRPC port whenever HTTPS is enabled.
    secured = scheme == "https" or (
        scheme != "http" and bool(file or path or options.tls)
    )
    address: SocketAddress
    if scheme == "unix":
        address = rest
    elif given:
        address = host_port(rest, "-grpc-addr")
    else:
        ports = fetch_ports()
        plain, tls = _port(ports, "GRPCPort", _GRPC_PORT), _port(ports, "GRPCTLSPort")
        if max(plain, tls) <= 0:
            raise CommandError(
                "The agent has no gRPC port for Envoy: set ports.grpc or "
                "-grpc-port=8502. The agent also needs the mesh extra; "
                f"{install_advice('mesh')}"
            )
        if tls > 0:
            secured = secured or plain <= 0
        else:
            secured = secured and _port(ports, "HTTPSPort", 1) > 0
        address = "127.0.0.1", tls if secured and tls > 0 else plain
    if not secured:
        return XdsEndpoint(address, options, "")
    if bool(options.client_cert) != bool(options.client_key):
        raise CommandError("both client cert and client key must be provided")
    if not (file or path):
        file, path = options.ca_file, options.ca_path
    if options.tls and not (file or path):
        # The HTTPS request to the agent succeeded, so the system CAs trust it.
        from pyconsul_support.outbound import host_ca_file

        file = host_ca_file() or ""
    ca = read_ca(file, path) if options.verify else ""
    if options.verify and not ca:
        raise CommandError(
            "The agent's gRPC port uses TLS: specify its CA certificate with "
            "-grpc-ca-file"
        )
    target = XdsEndpoint(address, options, ca)
    target.tls = True
    return target


def read_ca(file: str, path: str) -> str:
    """Return the PEM text of the CA certificates in the file ``file``.

    If ``file`` is empty, the directory ``path`` is read instead. If both are empty, the
    result is ``""``.
    """
    try:
        if not file:
            return read_ca_directory(path) if path else ""
        with open(file, encoding="utf-8", errors="replace") as opened:
            text = opened.read(_CA_MAX)
    except OSError as error:
        raise CommandError(f"Error loading CA File: {error}") from None
    if "-----BEGIN CERTIFICATE-----" not in text:
        raise CommandError(f"Error loading CA File: no certificates in {file}")
    return text


def _port(ports: Record, name: str, otherwise: int = -1) -> int:
    port = ports.get(name)
    return port if isinstance(port, int) else otherwise


def _file(path: str) -> Record:
    return {"filename": os.path.abspath(path)}


def _is_address(text: str) -> bool:
    return ":" in text or text.replace(".", "").isdecimal()
