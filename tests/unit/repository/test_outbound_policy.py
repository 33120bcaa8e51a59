"""Every outbound connection follows ``pyconsul_support.outbound``."""

import ast
import asyncio
import contextlib
import os
import re
import select
import socket
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from outbound_requests import auto_join, check, login
from system_features import needs_linux_calls

from pyconsul_client.http.responses import Response, redirect_target
from pyconsul_client.oneshot import request
from pyconsul_client.options import read_nested_cas, resolve
from pyconsul_support import outbound
from pyconsul_toolkit.probes import get_url
from pyconsul_toolkit.vault import connection
from pyconsul_toolkit.vault_settings import VaultSettings
from pyconsul_toolkit.watches.change_filter import Invocation
from pyconsul_toolkit.watches.http_handler import RequestHandler
from pyconsul_toolkit.watches.plans import HttpHandler

ROOT = Path(__file__).parents[3]
BUILDERS = re.compile(
    r"ssl\.(SSLContext|_?create_\w+_context)"
    r"|httpx\.((Async)?(Client|HTTPTransport)|create_ssl_context"
    r"|get|head|put|post|patch|delete|request|stream)"
    r"|urllib\.request\.\w+|http\.client\.HTTPS?Connection|jwt\.PyJWKClient"
    r"|(requests|urllib3|aiohttp)\.(Session|ClientSession|PoolManager|request|post)"
    r"|(boto3|\w*session)\.(client|resource|create_client)|obstore\.store\.\w+Store"
)
EXEMPT = {
    "support/pyconsul_support/outbound.py",
    "server/pyconsul/backup/clouds.py",  # obstore connects from compiled code.
}


def builders_in(source):
    """Return the calls that build a client TLS context or an HTTP client."""
    if not re.search(
        r"ssl|httpx|urllib|aiohttp|boto|obstore|jwt|"
        r"(import|from) (http|requests)\b|session\.",
        source,
    ):
        return []
    nodes, names, found = list(ast.walk(ast.parse(source))), {}, []
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            names |= {a.asname or a.name: prefix + a.name for a in node.names}
    for call in (node for node in nodes if isinstance(node, ast.Call)):
        first, dot, rest = ast.unparse(call.func).partition(".")
        name = names.get(first, first) + dot + rest
        if BUILDERS.fullmatch(name):
            if [*map(ast.unparse, call.args)] != ["ssl.PROTOCOL_TLS_SERVER"]:
                found.append(name)
        elif any(
            k.arg == "ssl" and ast.unparse(k.value) == "True" for k in call.keywords
        ):
            found.append(name)
    return found


def test_no_other_module_builds_a_tls_context_or_an_http_client():
    found = {
        path.relative_to(ROOT).as_posix()
        for part in ("client", "server", "support", "tools/*")
        for path in ROOT.glob(f"{part}/pyconsul*/**/*.py")
        if builders_in(path.read_text())
    }
    assert found == EXEMPT


@pytest.mark.parametrize(
    "source",
    [
        "import ssl; ssl.create_default_context()",
        "from ssl import SSLContext as Context; Context(protocol)",
        "import httpx as h; h.AsyncClient()",
        "from urllib.request import urlopen; urlopen(url)",
        "asyncio.open_connection(host, ssl=True)",
    ],
)
def test_the_guard_recognizes(source):
    assert builders_in(source)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """A CA without a key usage, from ``openssl req -x509``, and a certificate."""
    directory = tmp_path_factory.mktemp("ca")
    (directory / "store").mkdir()
    (directory / "names").write_text("subjectAltName=IP:127.0.0.1")
    new = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    for line in (
        f"req -x509 {new} -keyout ca.key -out store/ca.pem -subj /CN=Example-CA",
        "rehash store",
        f"req {new} -keyout key.pem -out request -subj /CN=server",
        "x509 -req -in request -CA store/ca.pem -CAkey ca.key -set_serial 1"
        " -extfile names -out cert.pem",
    ):
        argv = ["openssl", *line.split()]
        subprocess.run(argv, cwd=directory, check=True, capture_output=True)
    return directory


class Handler(BaseHTTPRequestHandler):
    """Records requests, redirects ``/STATUS?LOCATION``, and tunnels on loopback."""

    def do_GET(self):
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        status, _, location = self.path[1:].partition("?")
        if not location:
            credentials = [self.headers[f"{p}Authorization"] for p in ("", "Proxy-")]
            self.server.seen.append((self.command, body, any(credentials)))
        self.send_response(int(status) if location else 200)
        self.send_header("Location", location)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def do_POST(self):
        self.do_GET()

    def do_CONNECT(self):
        if self.headers["Proxy-Authorization"] != "Basic dTpw":
            self.send_error(407)
            return
        self.server.seen.append(self.path)
        address = "127.0.0.1", int(self.path.rpartition(":")[2])
        with socket.create_connection(address) as far, contextlib.suppress(OSError):
            self.send_response(200)
            self.end_headers()
            other = {far: self.connection, self.connection: far}
            while ready := select.select([*other], [], [], 60)[0]:
                if not (data := ready[0].recv(65536)):
                    return
                other[ready[0]].sendall(data)

    def log_message(self, *_):
        pass


@pytest.fixture
def serve(files, monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
    monkeypatch.setenv("SSL_CERT_DIR", str(files / "store"))

    def start(scheme):
        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        if scheme == "https":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(files / "cert.pem", files / "key.pem")
            server.socket = context.wrap_socket(server.socket, server_side=True)
        server.seen, server.url = [], f"{scheme}://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        stack.callback(server.shutdown)
        return server

    with contextlib.ExitStack() as stack:
        yield start


async def webhook(url, **rules):
    options = HttpHandler(path=url, header=(("Authorization", "x"),))
    handler = RequestHandler(options, **rules)
    result = await handler.call(Invocation(index=1, text="{}"))
    await handler.aclose()
    if result.reason:
        raise ValueError(result.reason)


async def command(url):
    request("GET", "/", options=resolve({}, address=url))


async def probe(url):
    await get_url(url, 60)


async def vault(url):
    async with connection._open(VaultSettings({"address": url}), 1) as client:
        await client.get("/")


@pytest.mark.parametrize(
    "send", [webhook, check, command, probe, login, auto_join, vault]
)
def test_a_caller_trusts_exactly_the_hosts_cas(serve, send, monkeypatch, tmp_path):
    server = serve("https")
    asyncio.run(send(server.url))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    with pytest.raises(Exception, match=r"(?i)certificate"):
        asyncio.run(send(server.url))
    assert len(server.seen) == 1


def test_a_probe_has_its_own_ca_and_hides_its_url(serve, files, monkeypatch, tmp_path):
    server, ca_file = serve("https"), str(files / "store/ca.pem")
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    asyncio.run(
        get_url(server.url, 60, ca_file=ca_file, headers={"Authorization": "x"})
    )
    assert server.seen == [("GET", b"", True)]
    with pytest.raises(Exception, match="certificate") as raised:
        asyncio.run(get_url(f"{server.url}/?key=secret", 60))
    assert "secret" not in str(raised.value)


def test_the_hosts_cas_include_a_hashed_directory(serve, files):
    assert outbound.host_ca_pem() == (files / "store/ca.pem").read_text()


@needs_linux_calls
def test_aws_uses_the_hosts_cas_unless_it_has_its_own(files, monkeypatch):
    pytest.importorskip("botocore")
    for name in ("AWS_CA_BUNDLE", "REQUESTS_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("SSL_CERT_FILE", str(files / "cert.pem"))
    monkeypatch.setenv("SSL_CERT_DIR", str(files / "store"))
    bundle = outbound.aws_session().get_config_variable("ca_bundle")
    assert outbound.tls_context(ca_file=bundle).cert_store_stats()["x509"] == 2
    monkeypatch.setenv("AWS_CA_BUNDLE", "own")
    assert outbound.aws_session().get_config_variable("ca_bundle") == "own"


def test_plain_files_in_ssl_cert_dir_are_trusted(serve, files, monkeypatch, tmp_path):
    (tmp_path / "README").write_text("This file has no certificate.")
    (tmp_path / "broken.pem").symlink_to("missing")
    (tmp_path / "company").symlink_to(files / "store/ca.pem")
    os.mkfifo(tmp_path / "pipe")
    monkeypatch.setenv("SSL_CERT_DIR", f"{tmp_path}/missing:{tmp_path}")
    asyncio.run(check(serve("https").url))
    assert outbound.host_ca_pem() == (files / "store/ca.pem").read_text()


def test_a_plain_ca_file_comes_before_a_linked_ca_of_the_same_name(
    files, monkeypatch, tmp_path
):
    """The order decides for a certificate without an authority key identifier."""
    (store := tmp_path / "store").mkdir()
    (link,) = files.glob("store/*.0")
    (store / "current").write_bytes(link.read_bytes())
    (tmp_path / "names").write_text("authorityKeyIdentifier=none")
    for line in (
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key"
        f" -out store/{link.name} -subj /CN=Example-CA",
        f"x509 -req -in {files}/request -CA store/current -CAkey {files}/ca.key"
        " -set_serial 2 -extfile names -out cert.pem",
    ):
        argv = ["openssl", *line.split()]
        subprocess.run(argv, cwd=tmp_path, check=True, capture_output=True)
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(tmp_path / "cert.pem", files / "key.pem")
    monkeypatch.setenv("SSL_CERT_DIR", str(store))
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = outbound.tls_context(check_hostname=False).wrap_bio(down, up)
    for side in (client, serving.wrap_bio(up, down, server_side=True)):
        with pytest.raises(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()
    assert client.getpeercert()["serialNumber"] == "02"


@pytest.mark.parametrize("linked", ["current", "old"])
def test_an_old_ca_hides_no_ca_of_the_same_name(
    serve, files, monkeypatch, tmp_path, linked
):
    line = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    line += " -keyout key -out old -subj /CN=Example-CA"
    subprocess.run(line.split(), cwd=tmp_path, check=True, capture_output=True)
    (link,) = files.glob("store/*.0")
    (tmp_path / "current").write_bytes(link.read_bytes())
    (tmp_path / link.name).symlink_to(linked)
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    server = serve("https")
    asyncio.run(check(server.url))
    assert len(server.seen) == 1


@pytest.mark.parametrize(
    ("upper", "lower", "is_direct"),
    [("app", "db", True), ("app", "", True), ("", "app", True), ("db", "app", False)],
)
def test_the_uppercase_no_proxy_wins(serve, monkeypatch, upper, lower, is_direct):
    monkeypatch.setenv("HTTP_PROXY", "http://127.0.0.1:1")
    monkeypatch.setenv("NO_PROXY", upper)
    monkeypatch.setenv("no_proxy", lower)
    assert (outbound.proxy_for("http://app/") == "") is is_direct


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("host", ["lb", "lb:80", "lb:443", "[::1]", "[::1]:8500"])
def test_the_host_header_is_the_address_as_written(scheme, host):
    options = resolve({}, address=f"{scheme}://{host}")
    assert options.host_header == host
    moved = Response(301, {"location": f"{scheme}://{host}/new"}, b"")
    assert redirect_target(moved, options.url, "/old") == "/new"


@pytest.mark.parametrize(
    ("status", "scheme"), [(302, "http"), (303, "http"), (301, "https")]
)
def test_a_watch_follows_a_lossy_redirect_and_warns(serve, caplog, status, scheme):
    old, new = serve(scheme), serve("http")
    asyncio.run(webhook(f"{old.url}/{status}?{new.url}"))
    assert new.seen == [("GET", b"", False)]
    assert f"status {status} redirects to" in caplog.text


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
@pytest.mark.parametrize("schemes", ["http http", "http https", "https http"])
def test_a_redirected_alert_arrives_whole_or_fails(serve, status, schemes):
    old, new = map(serve, schemes.split())
    fails = status in (302, 303) or schemes == "https http"
    failure = pytest.raises(ValueError, match="redirects to")
    with failure if fails else contextlib.nullcontext():
        asyncio.run(webhook(f"{old.url}/{status}?{new.url}", strict_redirects=True))
    assert new.seen == ([] if fails else [("POST", b"{}\n", False)])


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("send", [check, login])
def test_https_is_tunnelled_through_the_proxy(serve, monkeypatch, send, scheme, loop):
    run = pytest.importorskip(loop).run
    server, proxy = serve("https"), serve(scheme)
    monkeypatch.setattr(outbound, "_is_loopback", lambda _: False)
    monkeypatch.setenv("HTTPS_PROXY", proxy.url.replace("//", "//u:p@"))
    run(send(server.url))
    assert (len(proxy.seen), server.seen) == (1, [("GET", b"", False)])
    monkeypatch.setenv("HTTPS_PROXY", proxy.url)
    with pytest.raises(Exception, match="407"):
        run(send(server.url))


@pytest.mark.parametrize("has_bundle", [True, False])
def test_a_plain_file_in_the_default_directory_adds_to_the_hosts_cas(
    serve, files, monkeypatch, tmp_path, has_bundle
):
    monkeypatch.delenv("SSL_CERT_DIR")
    if not has_bundle:  # A minimal container relies on certifi.
        monkeypatch.delenv("SSL_CERT_FILE")
        monkeypatch.setattr(ssl.SSLContext, "load_default_certs", lambda _: None)
        monkeypatch.setattr(outbound, "host_ca_file", lambda: None)
    monkeypatch.setattr(outbound, "_ca_directories", list)
    monkeypatch.setattr(outbound, "_CA_DIRECTORY", str(tmp_path))
    before = outbound.tls_context().cert_store_stats()["x509"]
    (tmp_path / "company.pem").write_bytes((files / "store/ca.pem").read_bytes())
    asyncio.run(check(serve("https").url))
    assert outbound.tls_context().cert_store_stats()["x509"] == before + 1


def test_other_files_below_a_ca_path_cost_no_tls_context(monkeypatch, tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/entry").write_text("This file has no certificate.")
    monkeypatch.delattr("ssl.SSLContext")
    assert read_nested_cas(str(tmp_path)) == []


def test_a_ca_path_includes_its_subdirectories(serve, files, monkeypatch, tmp_path):
    url, issuer = serve("https").url, tmp_path / "cas/company/2026"
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    issuer.mkdir(parents=True)
    (issuer / "ca.pem").write_bytes((files / "store/ca.pem").read_bytes())
    (issuer / "README").write_text("This file has no certificate.")
    (issuer / "cut.pem").write_text(
        "-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n"
    )
    (issuer / "loop").symlink_to(tmp_path)
    path = str(tmp_path / "cas")
    request("GET", "/", options=resolve({}, address=url, ca_path=path))

    async def read_vault():
        settings = VaultSettings({"address": url, "ssl": {"ca_path": path}})
        async with connection._open(settings, 1) as client:
            return (await client.get("/")).status_code

    assert asyncio.run(read_vault()) == 200
