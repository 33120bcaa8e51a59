"""Resolve the agent's address, token and TLS settings from flags and environment.

Flags override the environment, and a non-empty token file overrides a token from either
source, as in the Consul 1.10.11 CLI. To keep ``kv get`` fast, this module avoids heavy
imports and loads ``ssl`` only when TLS is used.
"""

from __future__ import annotations

import os
import sys
from binascii import b2a_base64
from stat import S_ISREG

from pyconsul_support.formats.govalues import parse_bool
from pyconsul_support.formats.host_port import partition_host_port

from .errors import OptionsError

TYPE_CHECKING = False
if TYPE_CHECKING:
    import ssl
    from collections.abc import Mapping
    from typing import Protocol

    from .commandline import Flags
    from .goflags import FlagSet

    class TokenSource(Protocol):
        """Supplies a token that changes over time; any thread can call it."""

        def token(self) -> str:
            """Return the current token; raise ClientError if there is none yet."""
            ...

        async def is_replaced(self, denied: str) -> bool:
            """Report an unknown token; return whether there is a newer one."""
            ...


DEFAULT_ADDRESS = "127.0.0.1:8500"
HTTP_GROUP = "HTTP API Options"
MAX_TOKEN_FILE = 64 * 1024
MAX_CA_FILE = 4 * 1024 * 1024


class Options:
    """The settings for connecting to an agent; create them with :func:`resolve`."""

    __slots__ = (
        "_token_seen",
        "added_cas",
        "auth",
        "ca_data",
        "ca_file",
        "ca_path",
        "client_cert",
        "client_key",
        "confirms_not_found",
        "datacenter",
        "host",
        "implied_port",
        "keepalive",
        "namespace",
        "port",
        "prefix",
        "server_name",
        "socket_path",
        "stale",
        "tls",
        "token",
        "token_file",
        "token_header",
        "token_source",
        "verify",
    )

    def __init__(self) -> None:
        self.tls = False
        self.host = "127.0.0.1"
        self.port = 8500
        self.implied_port: int | None = None
        """The scheme's default port, if the address has none."""
        self.socket_path = ""
        """The path of a Unix socket to use instead of ``host`` and ``port``."""
        self.keepalive = 0.0
        """Seconds between TCP keepalives; 0 means 15, and less disables them."""
        self.prefix = ""
        """A prefix for every URL path, for agents behind a reverse proxy."""
        self.token = ""
        self.token_file = ""
        """The file that the token comes from, if any; it is reread when it changes."""
        self.token_source: TokenSource | None = None
        """If set, it supplies the token of each request."""
        self.token_header = "X-Consul-Token"
        self._token_seen: tuple[int, ...] = ()
        self.auth = ""
        """The ``user:password`` credentials for HTTP basic authentication."""
        self.datacenter = ""
        self.namespace = ""
        """The Consul Enterprise namespace of requests that do not specify one."""
        self.stale = False
        self.confirms_not_found = False
        """Whether a KV 404 without an index needs a further response from the agent."""
        self.verify = True
        self.ca_data = ""
        """PEM CA certificates to trust in addition to ``ca_file`` and ``ca_path``."""
        self.added_cas: list[str] = []
        """PEM texts that do not replace the host's CAs. An invalid one is skipped."""
        self.ca_file = ""
        self.ca_path = ""
        self.client_cert = ""
        self.client_key = ""
        self.server_name = ""

    def __repr__(self) -> str:
        return f"<Options {self.url}>"

    @property
    def scheme(self) -> str:
        """The URL scheme: ``http`` or ``https``."""
        return "https" if self.tls else "http"

    @property
    def authority(self) -> str:
        """The host and the port."""
        if self.socket_path:
            return "localhost"
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"

    @property
    def host_header(self) -> str:
        """The ``Host`` header. As in Go, it has a port only if the address has one."""
        if self.port == self.implied_port:
            return self.authority.removesuffix(f":{self.port}")
        return self.authority

    @property
    def url(self) -> str:
        """The base URL, without a trailing slash."""
        return f"{self.scheme}://{self.authority}{self.prefix}"

    @property
    def is_local(self) -> bool:
        """Whether the address is a Unix socket or on the loopback interface."""
        host = self.host
        is_ipv4_loopback = host.startswith("127.") and host.replace(".", "").isdecimal()
        return (
            bool(self.socket_path) or is_ipv4_loopback or host in ("localhost", "::1")
        )

    def headers(self) -> dict[str, str]:
        """Return the request headers for the ACL token and basic authentication."""
        self.renew_token()
        headers: dict[str, str] = {}
        if self.token:
            headers[self.token_header] = self.token
        if self.namespace:
            headers["X-Consul-Namespace"] = self.namespace
        if self.auth:
            coded = b2a_base64(self.auth.encode(), newline=False).decode()
            headers["Authorization"] = f"Basic {coded}"
        return headers

    def renew_token(self) -> None:
        """Reload the token from its source, or from a token file that has changed.

        The current token is kept while the file is empty, missing or invalid.
        """
        if self.token_source is not None:
            self.token = self.token_source.token()
        if not self.token_file:
            return
        try:
            stat = os.stat(self.token_file)
            seen = stat.st_mtime_ns, stat.st_ino, stat.st_size
            # A pipe can be read only once.
            if seen == self._token_seen or not S_ISREG(stat.st_mode):
                return
            token = _read_token(self.token_file)
        except OSError, OptionsError:
            return
        self._token_seen = seen
        if token and token.isprintable():
            self.token = token

    def issued_token(self) -> str:
        """Return the token if it can change, because it has a source or a file.

        Call this before a request, and pass the result to ``should_repeat``.
        """
        if self.token_source is not None:
            return self.token_source.token()
        return self.token if self.token_file else ""

    def has_newer_token(self, denied: str) -> bool:
        """Reread the token; return whether it differs from the ``denied`` one."""
        # A file that is rewritten in place can keep its size and modification time.
        seen, self._token_seen = self._token_seen, ()
        self.renew_token()
        self._token_seen = self._token_seen or seen
        return self.issued_token() != denied

    async def should_repeat(self, status: int, body: bytes, issued_token: str) -> bool:
        """Return whether a request was denied with a token that has been replaced.

        This happens when a token expires or is rotated during a blocking query. A token
        file is reread, and a login is repeated if its token no longer exists.
        """
        if status != 403:
            return False
        if self.token_source is not None and b"not found" in body:
            return await self.token_source.is_replaced(issued_token)
        return self.has_newer_token(issued_token)

    def ssl_context(self) -> ssl.SSLContext:
        """Create a TLS context; raise OptionsError if a TLS file cannot be loaded."""
        from pyconsul_support.outbound import tls_context

        if self.ca_file:
            _check_readable(self.ca_file, "Error loading CA File: ")
        if bool(self.client_cert) != bool(self.client_key):
            raise OptionsError("both client cert and client key must be provided")
        if self.client_cert:
            _check_readable(self.client_cert)
            _check_readable(self.client_key)
        try:
            given = [self.ca_data]
            if self.ca_file:
                given.append(_read_pem(self.ca_file))
                if "-----BEGIN " not in given[-1]:
                    # With no certificates, Python would trust the system CAs instead.
                    raise OSError(f"no certificates in {self.ca_file}")
            if self.ca_path:
                given.append(read_ca_directory(self.ca_path, nested=True))
            context = tls_context("\n".join(filter(None, given)), verify=self.verify)
            for pem in self.added_cas:
                try:
                    context.load_verify_locations(cadata=pem)
                except OSError, TypeError, ValueError:  # TypeError: it is not ASCII.
                    continue
            self.load_client_certificate(context)
        except (OSError, ValueError) as error:
            why = f"TLS: {error}"
            if isinstance(error, OSError) and error.filename:
                why = f"lstat {error.filename}: {(error.strerror or why).lower()}"
            raise OptionsError(why) from error
        return context

    def load_client_certificate(self, context: ssl.SSLContext) -> None:
        """Load the client certificate and key, if set; raise OSError on failure."""
        import ssl

        from pyconsul_support.system.memory_certs import load_certificate

        if not self.client_cert:
            return
        paths = self.client_cert, self.client_key
        try:
            try:
                context.load_cert_chain(*paths)
            except ssl.SSLError:
                # OpenSSL cannot read indented PEM, or the UTF-16 of PowerShell.
                certificate, key = (
                    _read_pem(path).encode("ascii", "replace").decode()
                    for path in paths
                )
                load_certificate(context, certificate, key)
        except ssl.SSLError as error:
            reason = (error.reason or "invalid PEM data").lower().replace("_", " ")
            raise OSError(
                f"cannot load the client certificate {paths[0]} with the key "
                f"{paths[1]}: {reason}"
            ) from error


def resolve(
    environ: Mapping[str, str] | None = None,
    *,
    address: str = "",
    token: str = "",
    token_file: str = "",
    datacenter: str = "",
    stale: bool = False,
    ca_file: str = "",
    ca_path: str = "",
    client_cert: str = "",
    client_key: str = "",
    server_name: str = "",
) -> Options:
    """Build connection options from the arguments, falling back to the environment.

    ``environ`` defaults to ``os.environ``. Raises OptionsError for an unknown scheme,
    an invalid port or an unreadable token file. It also raises OptionsError if the file
    ``token_file`` contains no token but another token is set, so that the other token
    is not used by accident.
    """
    env = os.environ if environ is None else environ
    check_partition(env)
    options = Options()
    options.tls = _env_bool(env, "CONSUL_HTTP_SSL", default=False)
    options.verify = _env_bool(env, "CONSUL_HTTP_SSL_VERIFY", default=True)
    _set_address(options, address or env.get("CONSUL_HTTP_ADDR") or DEFAULT_ADDRESS)
    options.token = token or env.get("CONSUL_HTTP_TOKEN", "")
    # A given token overrides both variables (observed: Consul 2.1).
    path = token_file or ("" if token else env.get("CONSUL_HTTP_TOKEN_FILE", ""))
    if path:
        file_token = _read_token(path)
        if token_file and not file_token and options.token:
            # The other token might have more permissions than the caller intended.
            raise OptionsError(
                f"{token_file} has no token in it; not falling back to another token"
            )
        options.token = file_token or options.token
        options.token_file = path
    options.auth = env.get("CONSUL_HTTP_AUTH", "")
    options.datacenter = datacenter
    options.stale = stale
    options.ca_file = ca_file or env.get("CONSUL_CACERT", "")
    options.ca_path = ca_path or env.get("CONSUL_CAPATH", "")
    options.client_cert = client_cert or env.get("CONSUL_CLIENT_CERT", "")
    options.client_key = client_key or env.get("CONSUL_CLIENT_KEY", "")
    options.server_name = server_name or env.get("CONSUL_TLS_SERVER_NAME", "")
    if isinstance(options.token, int):
        raise TypeError('token must be a str; put a port in the address: "host:8500"')
    for value in (options.token, options.auth):
        if not value.isprintable():
            # A newline would allow header injection.
            raise OptionsError(
                "the token contains characters that are not valid in an HTTP header"
            )
    return options


def check_partition(environ: Mapping[str, str]) -> None:
    """Raise OptionsError instead of using the default partition for another one."""
    if environ.get("CONSUL_PARTITION", "") not in ("", "default"):
        raise OptionsError(
            "CONSUL_PARTITION is set, but admin partitions are not supported; unset "
            "it to use the default partition"
        )


def read_ca_directory(folder: str, *, nested: bool = False) -> str:
    """Return all PEM certificates in a directory; raise OSError if there are none.

    ``nested`` includes its subdirectories. OpenSSL's own ``capath`` option would
    require files named by certificate hash.
    """
    pems: list[str] = []
    with os.scandir(folder) as entries:
        for entry in sorted(entries, key=lambda file: file.name):
            if entry.is_file():
                pems += _certificates_in(entry.path)
    pems += read_nested_cas(folder) if nested else []
    if not pems:
        raise OSError(f"no certificates in {folder}")
    return "\n".join(pems)


def read_nested_cas(folder: str) -> list[str]:
    """Return the PEM certificates in a directory's subdirectories, at any depth.

    Unreadable and invalid files are skipped, and links to directories are not followed.
    """
    from pyconsul_support.outbound import tls_context

    pems: list[str] = []
    for directory, _, names in sorted(os.walk(folder))[1:]:
        paths = (os.path.join(directory, name) for name in sorted(names))
        for path in filter(os.path.isfile, paths):
            try:
                if found := _certificates_in(path):  # A context is slow to create.
                    tls_context("\n".join(found), host_cas=False)
            except OSError, ValueError:
                continue
            pems += found
    return pems


def read_ca_file(path: str) -> str:
    """Return the PEM certificates in a file, without the text around them."""
    return "\n".join(_certificates_in(path))


def _certificates_in(path: str) -> list[str]:
    import re

    certificate = "-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----"
    return re.findall(certificate, _read_pem(path))


def _read_pem(path: str) -> str:
    from pyconsul_support.system.text_file import decoded_pem

    with open(path, "rb") as file:
        return decoded_pem(file.read(MAX_CA_FILE))


def add_client_flags(flags: FlagSet) -> None:
    """Declare the address, token and TLS flags for calling the HTTP API."""
    flags.add_client()


def add_server_flags(flags: FlagSet) -> None:
    """Declare ``-datacenter`` and ``-stale``."""
    flags.add_server()


def from_flags(flags: Flags, environ: Mapping[str, str] | None = None) -> Options:
    """Build the agent connection options from parsed command-line flags.

    This uses the address, token and TLS flags, and also ``-datacenter`` and ``-stale``
    if the command declares them.
    """
    server = "datacenter" in flags
    return resolve(
        environ,
        address=flags.text("http-addr"),
        token=flags.text("token"),
        token_file=flags.text("token-file"),
        datacenter=flags.text("datacenter") if server else "",
        stale=flags.switch("stale") if server else False,
        ca_file=flags.text("ca-file"),
        ca_path=flags.text("ca-path"),
        client_cert=flags.text("client-cert"),
        client_key=flags.text("client-key"),
        server_name=flags.text("tls-server-name"),
    )


def _set_address(options: Options, address: str) -> None:
    try:
        _parse_address(options, address)
    except OptionsError:
        from pyconsul_support.secret_values import quotable

        # In YAML, "token:SECRET" without a space is a string, and thus an address.
        name, _, rest = address.partition(":")
        if "@" not in address and "/" not in rest and quotable(rest, [name]) != rest:
            raise OptionsError(
                f"invalid address {quotable(name) + ':<hidden>'!r}: expected HOST:PORT"
            ) from None
        if "@" not in address:
            raise
        host = address.rpartition("@")[2]  # The rest can be a password.
        raise OptionsError(
            f"invalid address {'<hidden>@' + host!r}: it cannot contain credentials"
        ) from None


def _parse_address(options: Options, address: str) -> None:
    scheme, separator, rest = address.partition("://")
    if not separator:
        scheme, rest = "", address
    if scheme == "unix":
        from pyconsul_support.platform.sockets import HAS_UNIX_SOCKETS, NO_UNIX_SOCKETS

        if not HAS_UNIX_SOCKETS:
            raise OptionsError(f"{address}: {NO_UNIX_SOCKETS}")
        options.socket_path = rest
        return
    if scheme == "https":
        options.tls = True
    elif scheme not in ("", "http"):
        raise OptionsError(f"Unknown protocol scheme: {scheme}")
    authority, slash, path = rest.partition("/")
    options.prefix = (slash + path).rstrip("/")
    try:
        host, port = partition_host_port(authority)
    except ValueError as error:
        raise OptionsError(str(error)) from None
    if not port:
        options.implied_port = 443 if options.tls else 80
        port = str(options.implied_port)
    if not (port.isascii() and port.isdecimal() and int(port) < 65536):
        raise OptionsError(f'invalid port "{port}" in address "{address}"')
    if not address.isprintable() or " " in address:
        raise OptionsError(f"invalid address {address!r}")
    # Credentials pass for a part of an IPv6 address, which every failed request quotes.
    credentials, _, after = host.rpartition("@")
    if ":" in credentials:
        host = f"<hidden>@{after}"
    options.host = host or "127.0.0.1"
    options.port = int(port)


def _env_bool(env: Mapping[str, str], name: str, *, default: bool) -> bool:
    text = env.get(name, "")
    if not text:
        return default
    try:
        return parse_bool(text)
    except ValueError:
        print(f"[WARN] could not parse {name}", file=sys.stderr)
        return default


def _check_readable(path: str, before: str = "") -> None:
    """Raise OptionsError if the file at ``path`` cannot be opened for reading.

    The message is the prefix ``before``, followed by Go's ``open PATH: reason``.
    """
    try:
        with open(path, "rb"):
            pass
    except OSError as error:
        from pyconsul_support.secret_values import quotable_path

        reason = (error.strerror or "error").lower()
        raise OptionsError(f"{before}open {quotable_path(path)}: {reason}") from error


def _read_token(path: str) -> str:
    from pyconsul_support.system.text_file import decoded

    try:
        with open(path, "rb") as file:
            return decoded(file.read(MAX_TOKEN_FILE)).strip()
    except (OSError, ValueError) as error:
        from pyconsul_support.secret_values import quotable_path

        reason = (getattr(error, "strerror", None) or str(error)).lower()
        raise OptionsError(
            f"Error loading token file: open {quotable_path(path)}: {reason}"
        ) from error
