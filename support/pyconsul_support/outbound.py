"""The policy for all outbound connections: trusted CAs, proxies and redirects.

Only this module builds client TLS contexts and HTTP clients. Its defaults are the
policy, and a caller that differs says so in its arguments:

- Configured CAs replace the host's. Any of them is a trust anchor, even an intermediate
  CA. Verification is the same on every Python version.
- The proxy variables apply, but never to a loopback address. ``NO_PROXY`` can contain
  address ranges, as in Go programs and curl. ``ALL_PROXY``, which Go programs ignore,
  is skipped while its proxy is unsupported or has never been reachable.
- Redirects are not followed. Where they are enabled, they never lead from HTTPS to
  HTTP, and never drop the method or the body.

Short-lived commands import this module for TLS, so other imports are lazy.
"""

from __future__ import annotations

import functools
import importlib
import os
import ssl

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    import httpx

REDIRECTS_MAX = 10
_DEFAULT_PORTS = {"http": 80, "https": 443}
# A bundled OpenSSL does not know where the distribution keeps its CAs.
_CA_BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu and Arch Linux
    "/etc/pki/tls/certs/ca-bundle.crt",  # RHEL up to 9 and Amazon Linux
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # RHEL and Fedora
    "/etc/ssl/ca-bundle.pem",  # SUSE
)
_TRUST_BUNDLE = "/etc/pki/tls/certs/ca-bundle.trust.crt"  # RHEL's CAs once more
_CA_DIRECTORY = "/etc/ssl/certs"
_UNSUPPORTED = "the proxy in the environment is not supported"
_working_proxies: set[str] = set()


def tls_context(
    ca_pem: str = "",
    *,
    ca_file: str = "",
    host_cas: bool = True,
    verify: bool = True,
    check_hostname: bool = True,
) -> ssl.SSLContext:
    """Return a client TLS context; raises OSError or ValueError for invalid CAs.

    If no CA is given, the context trusts the host's CAs, which are slow to load, or
    without ``host_cas`` none.
    """
    # ssl.create_default_context rejects CAs that Go and curl accept.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.check_hostname = verify and check_hostname
    if not verify:
        context.verify_mode = ssl.CERT_NONE
    if ca_pem or ca_file:
        # Text between the certificates can contain non-ASCII characters.
        text = ca_pem.encode("ascii", "replace").decode()
        context.load_verify_locations(ca_file or None, cadata=text or None)
    elif host_cas and verify:
        _load_host_cas(context)
    return context


def host_ca_file() -> str | None:
    """Return the path of the host's CA bundle, if it has one."""
    path = ssl.get_default_verify_paths().cafile
    if path or "SSL_CERT_FILE" in os.environ or not _is_openssl_bundled():
        return path
    return next(filter(os.path.isfile, _CA_BUNDLES), None)


def _is_openssl_bundled() -> bool:
    """Return whether OpenSSL was built for a directory that this Unix host lacks."""
    directory = os.path.dirname(ssl.get_default_verify_paths().openssl_capath)
    return directory.startswith("/") and not os.path.isdir(directory)


def _ca_directories() -> list[str]:
    default = ssl.get_default_verify_paths().openssl_capath
    if _is_openssl_bundled():
        default = _CA_DIRECTORY
    return [*filter(None, os.environ.get("SSL_CERT_DIR", default).split(os.pathsep))]


def _load_host_cas(context: ssl.SSLContext) -> None:
    if _is_openssl_bundled():
        for directory in _ca_directories():
            context.load_verify_locations(capath=directory)
        if path := host_ca_file():
            _load_files(context, [path])
    else:
        context.load_default_certs()
    is_chosen = _has_chosen_cas()
    if not (is_chosen or context.cert_store_stats()["x509"] or _hashed_ca_files()):
        # A minimal container has no trust store. httpx installs this one.
        context.load_verify_locations(importlib.import_module("certifi").where())
    if plain_files := _plain_ca_files():
        # OpenSSL follows a hash link only if it has loaded no CA of that name. For a
        # certificate without an authority key identifier, the first such CA wins.
        _load_files(context, [*plain_files, *_hashed_ca_files()])


def _has_chosen_cas() -> bool:
    return bool(os.environ.get("SSL_CERT_FILE") or os.environ.get("SSL_CERT_DIR"))


def _load_files(context: ssl.SSLContext, paths: list[str]) -> None:
    for path in paths:
        try:
            context.load_verify_locations(path)
        except OSError:
            continue  # OpenSSL and Go also skip a broken link or a file without CAs.


def _plain_ca_files() -> list[str]:
    """Return the files in the CA directories that Go reads, but OpenSSL does not."""
    import glob

    def by_inode(paths: list[str]) -> dict[tuple[int, int], str]:
        stats = ((os.stat(path), path) for path in filter(os.path.isfile, paths))
        return {(stat.st_dev, stat.st_ino): path for stat, path in stats}

    # Parsing a distribution's CAs a second time would be slow.
    directories, skipped = _ca_directories(), [host_ca_file() or ""]
    if "SSL_CERT_DIR" not in os.environ:
        # Whatever OpenSSL was built for, containers get a private CA mounted here.
        directories = [*{os.path.realpath(p) for p in (*directories, _CA_DIRECTORY)}]
        skipped += [*_CA_BUNDLES, _TRUST_BUNDLE]
    patterns = (os.path.join(glob.escape(path), "*") for path in directories)
    files = by_inode([path for pattern in patterns for path in glob.glob(pattern)])
    known = by_inode([*_hashed_ca_files(), *skipped])
    return [path for inode, path in files.items() if inode not in known]


def _hashed_ca_files() -> list[str]:
    """Return the files in the host's CA directories, which OpenSSL loads on demand."""
    import glob

    name = "[0-9a-f]" * 8 + ".[0-9]*"
    patterns = (os.path.join(glob.escape(path), name) for path in _ca_directories())
    return [path for pattern in patterns for path in glob.glob(pattern)]


def host_ca_pem() -> str:
    """Return the CAs that the host trusts, for another program such as Envoy."""
    context = tls_context()
    _load_files(context, _hashed_ca_files())
    certificates = context.get_ca_certs(binary_form=True)
    return "".join(sorted(map(ssl.DER_cert_to_PEM_cert, certificates)))


def proxy_for(url: str, *, fallbacks: bool = True) -> str:
    """Return the URL of the proxy for ``url``, or ``""`` to connect directly.

    The ``fallbacks`` are ``ALL_PROXY`` and the settings of Windows and macOS, which Go
    programs ignore.
    """
    from urllib.parse import urlsplit

    target = urlsplit(url)
    if _is_loopback(target.hostname or ""):
        return ""
    from urllib.request import getproxies, getproxies_environment

    proxies = getproxies() if fallbacks else getproxies_environment()
    proxy = proxies.get(target.scheme) or (fallbacks and proxies.get("all"))
    # Go prefers the uppercase variable, and urllib the lowercase one.
    no_proxy = os.environ.get("NO_PROXY") or proxies.get("no", "")
    if not proxy or is_exempt(url, no_proxy):
        return ""
    return proxy if "://" in proxy else f"http://{proxy}"


def _is_loopback(host: str) -> bool:
    from ipaddress import ip_address

    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_exempt(url: str, no_proxy: str) -> bool:
    """Return whether an entry of the comma-separated ``no_proxy`` matches ``url``."""
    from urllib.parse import urlsplit

    target = urlsplit(url)
    port = target.port or _DEFAULT_PORTS.get(target.scheme)
    return any(
        _matches(entry.strip().lower(), target.scheme, target.hostname or "", port)
        for entry in no_proxy.split(",")
    )


def _matches(entry: str, scheme: str, host: str, port: int | None) -> bool:
    from ipaddress import ip_address, ip_network
    from urllib.parse import urlsplit

    if entry == "*":
        return True
    entry_scheme, _, entry = entry.rpartition("://")
    if entry_scheme not in ("", "all", scheme):
        return False
    try:
        return ip_address(host) in ip_network(entry, strict=False)
    except ValueError:
        pass  # The host or the entry is a name, or the entry has a port.
    try:
        parts = urlsplit(f"//{entry}")
        if parts.port not in (None, port):
            return False
    except ValueError:
        return False
    name = (parts.hostname or "").removeprefix("*")
    return bool(name) and (host == name or host.endswith(f".{name.lstrip('.')}"))


def http_client(
    tls: ssl.SSLContext | None = None,
    *,
    timeout: float | httpx.Timeout | None,
    proxies: bool = True,
    redirects: bool = False,
    on_lossy_redirect: Callable[[str], None] | None = None,
    socket_path: str = "",
    limits: httpx.Limits | None = None,
    keepalive_s: float | None = None,
) -> httpx.AsyncClient:
    """Return an HTTP client. Call this in a thread, because the imports are slow.

    With ``on_lossy_redirect``, a redirect that loses TLS or the body is reported to it
    and followed, instead of being rejected.
    """
    from typing import cast

    import httpx

    from .keepalive import enable_keepalive

    options: dict[str, Any] = {"verify": tls or tls_context()}
    if limits is not None:
        options["limits"] = limits
    transport = httpx.AsyncHTTPTransport(uds=socket_path or None, **options)
    if proxies and not socket_path:
        transport = cast("httpx.AsyncBaseTransport", _ProxyRouter(transport, options))

    async def on_event(name: str, details: dict[str, Any]) -> None:
        if name.endswith(".connect_tcp.complete"):
            sock = details["return_value"].get_extra_info("socket")
            enable_keepalive(sock, keepalive_s)

    async def trace(request: httpx.Request) -> None:
        # httpx does not apply its ``socket_options`` to connections to a proxy.
        request.extensions["trace"] = on_event

    async def check_redirect(response: httpx.Response) -> None:
        if not response.has_redirect_location:
            return
        if loss := _redirect_loss(response):
            if on_lossy_redirect is None:
                raise httpx.RequestError(loss)
            on_lossy_redirect(loss)
        elif response.status_code == 301:
            response.status_code = 308  # It means the same, but httpx keeps the body.

    return httpx.AsyncClient(
        transport=transport,
        timeout=timeout,
        trust_env=False,
        follow_redirects=redirects,
        max_redirects=REDIRECTS_MAX,
        event_hooks={
            "request": [trace],
            "response": [check_redirect] if redirects else [],
        },
    )


def _redirect_loss(response: httpx.Response) -> str:
    """Describe a redirect that would lose TLS or the body, or return ``""``."""
    request, status = response.request, response.status_code
    destination = request.url.join(response.headers["location"])
    # The path of a webhook can be a secret.
    text = f"status {status} redirects to {destination.netloc.decode()}"
    if request.url.scheme == "https" and destination.scheme != "https":
        return f"{text} through a URL without TLS"
    if request.method not in ("GET", "HEAD") and status in (302, 303):
        # The destination is often a login page, which returns status 200.
        return f"{text} without the body; configure the final URL"
    return ""


def _is_tls_error(error: BaseException | None) -> bool:
    while error is not None and not isinstance(error, ssl.SSLError):
        error = error.__cause__ or error.__context__
    return error is not None


@functools.cache
def _warn_once(problem: str) -> None:
    import logging

    logging.getLogger("pyconsul_client").warning(
        "the proxy in ALL_PROXY or the system settings %s; connecting directly", problem
    )


class _ProxyRouter:
    """An httpx transport that sends each request directly or through its proxy."""

    def __init__(
        self, direct: httpx.AsyncHTTPTransport, options: dict[str, Any]
    ) -> None:
        self._options = options
        self._transports = {"": direct}

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        import httpx

        target = str(request.url)
        try:
            url = proxy_for(target)
        except ValueError:
            raise httpx.ProxyError(_UNSUPPORTED) from None
        # ALL_PROXY is often meant for curl and Git. A proxy that has worked is meant
        # for this program, so its outage does not divert the traffic.
        is_optional = bool(url) and not (
            url in _working_proxies or proxy_for(target, fallbacks=False)
        )
        transport = await self._transport(url)
        if transport is None and not is_optional:
            raise httpx.ProxyError(_UNSUPPORTED)
        if transport is not None:
            try:
                response = await transport.handle_async_request(request)
            except (httpx.ConnectError, httpx.ConnectTimeout) as error:
                if not is_optional or _is_tls_error(error):
                    raise
            else:
                _working_proxies.add(url)
                return response
        _warn_once("is not supported" if transport is None else "is unreachable")
        return await self._transports[""].handle_async_request(request)

    async def _transport(self, url: str) -> httpx.AsyncHTTPTransport | None:
        """Return the transport for a proxy, or ``None`` if it is not supported."""
        import anyio.to_thread
        import httpx

        if url not in self._transports:
            try:
                made = await anyio.to_thread.run_sync(self._through, url)
            except ValueError, ImportError, httpx.InvalidURL:
                return None  # The message can contain the proxy's password.
            self._transports.setdefault(url, made)
        return self._transports[url]

    def _through(self, url: str) -> httpx.AsyncHTTPTransport:
        import httpx

        tls = tls_context() if url.startswith("https:") else None
        proxy = httpx.Proxy(url, ssl_context=tls)
        return httpx.AsyncHTTPTransport(proxy=proxy, **self._options)

    async def aclose(self) -> None:
        for transport in self._transports.values():
            await transport.aclose()

    async def __aenter__(self) -> _ProxyRouter:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


def aws_session() -> Any:
    """Return a botocore session that trusts ``AWS_CA_BUNDLE``, or else the host's CAs.

    botocore accepts only a file, so it keeps its own CAs on a host that has none.
    """
    from .keepalive import KEEPALIVE_S, PROBES

    # botocore does not expose its sockets, so it must enable the keepalives itself.
    defaults: dict[str, object] = {
        "tcp_keepalive": True,
        "tcp_keepalive_idle": KEEPALIVE_S,
        "tcp_keepalive_interval": KEEPALIVE_S,
        "tcp_keepalive_count": PROBES,
    }
    path = _aws_ca_file()
    if path and not os.environ.get("REQUESTS_CA_BUNDLE"):
        defaults["ca_bundle"] = path
    session: Any = importlib.import_module("botocore.session").Session()
    providers: Any = importlib.import_module("botocore.configprovider")
    store = session.get_component("config_store")
    for name, value in defaults.items():
        # Older versions lack the keepalive settings.
        if configured := store.get_config_provider(name):
            chain = [configured, providers.ConstantProvider(value)]
            store.set_config_provider(name, providers.ChainProvider(chain))
    return session


def _aws_ca_file() -> str | None:
    """Return one file with the host's CAs, because botocore reads no directory."""
    path = host_ca_file()
    if not (path and os.access(path, os.R_OK)):
        return path
    if not (_has_chosen_cas() or _plain_ca_files()):
        return path
    from pathlib import Path

    # A self-signed server certificate is not a CA, so only the file itself has it.
    return _lasting_file(host_ca_pem().encode() + Path(path).read_bytes()) or path


@functools.cache
def _lasting_file(data: bytes) -> str | None:
    """Return a file in memory. It stays open, because each connection reads it."""
    from .platform.files import memory_file

    return created[1] if (created := memory_file(data)) else None


def aws_client(session: Any, service: str, endpoint: str, **config: Any) -> Any:
    """Return a client of a boto3 session. ``config`` has botocore's options."""
    options: Any = importlib.import_module("botocore.config").Config
    url = endpoint or None
    client = session.client(service, endpoint_url=url, config=options(**config))
    # Only a client knows the endpoint that the environment or a profile selects.
    if proxy_for(client.meta.endpoint_url):
        return client
    client.close()
    direct = options(proxies={}, **config)
    return session.client(service, endpoint_url=url, config=direct)
