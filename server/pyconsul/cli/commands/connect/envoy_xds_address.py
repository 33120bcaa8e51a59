"""Where an Envoy finds its agent, and how it knows that it is the right one."""

from __future__ import annotations

import os

from pyconsul.cli.errors import CommandError
from pyconsul_client.options import authorities, from_flags

from .envoy_bootstrap import host_port

TYPE_CHECKING = False
if TYPE_CHECKING:
    import socket
    from collections.abc import Callable

    from pyconsul.cli.agent_client import Record
    from pyconsul_client.commandline import Flags
    from pyconsul_client.options import Options

    from .envoy_bootstrap import Place

_GRPC_PORT = 8502
_LOOK_S = 2
_CA_MAX = 1 << 20
_CONTEXT = "envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext"


class AgentPlace:
    """An address; with TLS, also whom to believe there."""

    def __init__(self, address: Place, options: Options, ca: str) -> None:
        self.address = address
        self._options = options
        self._ca = ca
        """PEM; without it there is no TLS, or nothing is compared."""
        self.tls = False

    @property
    def _name(self) -> str:
        """What the certificate has to be for; on this machine, anything trusted."""
        at = self.address
        host = "" if isinstance(at, str) else at[0]
        here = not host or host.startswith("127.") or host == "::1"
        return self._options.server_name or ("" if here else host)

    def transport(self) -> Record | None:
        """Return the settings of TLS for Envoy."""
        if not self.tls:
            return None
        options, name = self._options, self._name
        common: Record = {
            "alpn_protocols": ["h2"],
            # Where it connects, Envoy ends at 1.2 by itself.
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
            # Envoy reads the key itself: it stands in nothing that is printed.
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

    def look(self) -> None:
        """Say so if no agent answers there; Envoy would try in silence, for ever."""
        from pyconsul_client.system.terminal import hint

        try:
            with _connection(self.address) as one:
                if self.tls:
                    self._greet(one)
        except OSError as error:
            at = self.address
            where = at if isinstance(at, str) else f"{at[0]}:{at[1]}"
            hint(
                f"No agent answers Envoys at {where} ({error.strerror or error}); it"
                " needs ports.grpc and pyconsul-suite[mesh]. Envoy goes on trying."
            )

    def _greet(self, one: socket.socket) -> None:
        import ssl

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        name = self._name
        context.check_hostname = bool(name and self._ca)
        if self._ca:
            context.load_verify_locations(cadata=self._ca)
        else:
            context.verify_mode = ssl.CERT_NONE
        if self._options.client_cert:
            context.load_cert_chain(self._options.client_cert, self._options.client_key)
        context.wrap_socket(one, server_hostname=name or None).close()


def _connection(at: Place) -> socket.socket:
    import socket

    if not isinstance(at, str):
        return socket.create_connection(at, timeout=_LOOK_S)
    one = socket.socket(socket.AF_UNIX)
    one.settimeout(_LOOK_S)
    try:
        one.connect(at)
    except OSError:
        one.close()
        raise
    return one


def agent_place(ask: Callable[[], Record], flags: Flags) -> AgentPlace:
    """Return where Envoys find the agent: as given, else by the ports it names."""
    options = from_flags(flags, os.environ)
    given = flags.text("grpc-addr") or os.environ.get("CONSUL_GRPC_ADDR", "")
    scheme, separator, rest = given.rpartition("://")
    if separator and scheme not in ("http", "https", "unix"):
        raise CommandError(
            f'-grpc-addr: "{given}" begins with none of http://, https://, unix://'
        )
    file = flags.text("grpc-ca-file") or os.environ.get("CONSUL_GRPC_CACERT", "")
    path = flags.text("grpc-ca-path") or os.environ.get("CONSUL_GRPC_CAPATH", "")
    # An agent of Consul 1.10 has TLS here when its HTTPS is on.
    secured = scheme == "https" or (
        scheme != "http" and bool(file or path or options.tls)
    )
    address: Place
    if scheme == "unix":
        address = rest
    elif given:
        address = host_port(rest, "-grpc-addr")
    else:
        ports = ask()
        plain, tls = _port(ports, "GRPCPort", _GRPC_PORT), _port(ports, "GRPCTLSPort")
        if max(plain, tls) <= 0:
            raise CommandError(
                "The agent has no port for Envoys: set ports.grpc, or -grpc-port=8502;"
                " it needs pyconsul-suite[mesh]"
            )
        if tls > 0:
            secured = secured or plain <= 0
        else:
            secured = secured and _port(ports, "HTTPSPort", 1) > 0
        address = "127.0.0.1", tls if secured and tls > 0 else plain
    if not secured:
        return AgentPlace(address, options, "")
    if bool(options.client_cert) != bool(options.client_key):
        raise CommandError("both client cert and client key must be provided")
    if not (file or path):
        file, path = options.ca_file, options.ca_path
    if options.tls and not (file or path):
        # The agent has just answered by HTTPS: the system's authorities know it.
        import ssl

        file = ssl.get_default_verify_paths().cafile or ""
    ca = _authorities(file, path) if options.verify else ""
    if options.verify and not ca:
        raise CommandError(
            "The agent's gRPC port has TLS: name the authority of its certificate with"
            " -grpc-ca-file"
        )
    place = AgentPlace(address, options, ca)
    place.tls = True
    return place


def _authorities(file: str, path: str) -> str:
    try:
        if not file:
            return authorities(path) if path else ""
        with open(file, encoding="utf-8", errors="replace") as opened:
            text = opened.read(_CA_MAX)
    except OSError as error:
        raise CommandError(f"Error loading CA File: {error}") from None
    if "-----BEGIN CERTIFICATE-----" not in text:
        raise CommandError(f"Error loading CA File: no certificates in {file}")
    return text


def _port(ports: Record, name: str, otherwise: int = -1) -> int:
    found = ports.get(name)
    return found if isinstance(found, int) else otherwise


def _file(path: str) -> Record:
    return {"filename": os.path.abspath(path)}


def _is_address(text: str) -> bool:
    return ":" in text or text.replace(".", "").isdecimal()
