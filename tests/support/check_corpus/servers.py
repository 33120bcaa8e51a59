"""Hand-written servers and proxies. Each connection gets a thread."""

import collections
import contextlib
import datetime
import ipaddress
import itertools
import re
import select
import socket
import ssl
import threading
from pathlib import Path

import h2.config
import h2.connection
import h2.events
import h2.exceptions
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
DENIED = b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n"
SERVING = b"\0\0\0\0\2\x08\1"
NOT_SERVING = b"\0\0\0\0\2\x08\2"
NAMES = ("web.corpus.test", "web.proxied.test", "localhost", "127.0.0.1", "::1")
_CA_KEY = ec.generate_private_key(ec.SECP256R1())
_open = []
_ports = itertools.count(20000)
"""The kernel could give UDP and TCP the same port, and ``stop`` would end both."""
_applications = collections.defaultdict(list)
"""The sockets of the servers that are not gateways, by port."""
outage = threading.Event()
"""If it is set, every application reports a failure instead of a success."""
requests = collections.Counter()
"""The number of requests, by their X-Target header or else by the server's address."""


def _spawn(function, *args):
    threading.Thread(target=function, args=args, daemon=True).start()


def listen(handle, tls=None, host="127.0.0.1", port=0, *, is_gateway=False):
    """Serve connections, and return the port. A host without dots is a Unix socket."""
    if "." in host or ":" in host:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        server = socket.create_server((host, port or next(_ports)), family=family)
    else:
        server = socket.create_server(host, family=socket.AF_UNIX)

    def serve(sock):
        with contextlib.suppress(OSError, h2.exceptions.H2Error):
            sock = tls.wrap_socket(sock, server_side=True) if tls else sock
            handle(sock)
        sock.close()

    def accept():
        with contextlib.suppress(OSError):
            while True:
                _spawn(serve, server.accept()[0])

    _spawn(accept)
    if not is_gateway:
        _applications[server.getsockname()[1]].append(server)
    return server.getsockname()[1]


def stop(port):
    """Make the kernel reject what is sent to the applications on a port."""
    for sock in _applications.pop(port, ()):
        if sock.type == socket.SOCK_DGRAM:
            sock.connect((sock.getsockname()[0], 9))
        else:
            sock.shutdown(socket.SHUT_RDWR)


def black_hole(host, port):
    """Fill a listener's backlog, so that the kernel drops connection attempts."""
    _open.append(socket.create_server((host, port), backlog=0))
    _open.append(socket.create_connection((host, port)))


def udp(reply, host="127.0.0.1"):
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_DGRAM)
    sock.bind((host, next(_ports)))
    _applications[sock.getsockname()[1]].append(sock)

    def serve():
        while True:
            _, sender = sock.recvfrom(99)
            if reply is not None:
                sock.sendto(reply, sender)

    _spawn(serve)
    return sock.getsockname()[1]


def read_head(sock):
    head = b""
    while b"\r\n\r\n" not in head:
        if not (data := sock.recv(65536)):
            raise ConnectionError
        head += data
    return head


def http(response=OK, *, stays=False, is_gateway=False):
    """Send fixed bytes, or the result of a function of the request."""

    def handle(sock):
        head = read_head(sock)
        requests.update(map(bytes.decode, re.findall(rb"X-Target: (\d+)", head)))
        data = response(head) if callable(response) else response
        if outage.is_set() and not is_gateway:
            data = re.sub(rb"(/\d\.\d +)2\d\d", rb"\g<1>503", data)
        sock.sendall(data)
        while stays and sock.recv(999):
            pass

    return handle


def http2(respond, *, needs_alpn=False, is_gateway=False):
    """``respond`` returns the headers, body and trailers, and then any raw prefix."""

    def handle(sock):
        if needs_alpn and sock.selected_alpn_protocol() != "h2":
            return
        config = h2.config.H2Configuration(
            client_side=False,
            header_encoding="utf-8",
            validate_outbound_headers=False,
            normalize_outbound_headers=False,
        )
        connection, request = h2.connection.H2Connection(config), {}
        connection.initiate_connection()
        sock.sendall(connection.data_to_send())
        while data := sock.recv(65536):
            for event in connection.receive_data(data):
                if isinstance(event, h2.events.RequestReceived):
                    request = dict(event.headers, body=b"")
                elif isinstance(event, h2.events.DataReceived):
                    request["body"] += event.data
                elif isinstance(event, h2.events.StreamEnded):
                    headers, body, trailers, *prefix = respond(request)
                    requests[request.get("x-target") or _place(sock)] += 1
                    if outage.is_set() and not is_gateway:
                        if trailers:
                            body = NOT_SERVING
                        elif headers[":status"] == "200":
                            headers = {":status": "503"}
                    if prefix:
                        sock.sendall(*prefix)
                        threading.Event().wait(0.1)
                    stream = event.stream_id
                    connection.send_headers(stream, headers.items())
                    connection.send_data(stream, body, end_stream=not trailers)
                    if trailers:
                        connection.send_headers(stream, trailers.items(), True)
            sock.sendall(connection.data_to_send())

    return handle


def _place(sock):
    address = sock.getsockname()
    return f":{address[1] if isinstance(address, tuple) else address}"


def grpc_response(body=SERVING, headers=(), status="0"):
    common = {":status": "200", "content-type": "application/grpc"}
    return common | dict(headers), body, {"grpc-status": status}


def passthrough(name, port, default):
    """Relay TLS by its SNI, which the first packet has as plain text."""

    def handle(sock):
        hello, field = sock.recv(65536), len(name).to_bytes(2) + name.encode()
        _relay(sock, port if field in hello else default, hello)

    return handle


def _relay(sock, port, first=b""):
    with socket.create_connection(("127.0.0.1", port)) as target:
        target.sendall(first)
        while True:
            for ready in select.select([sock, target], [], [])[0]:
                if not (data := ready.recv(65536)):
                    return
                (target if ready is sock else sock).sendall(data)


def http_proxy(sock):
    head = read_head(sock)
    method, target, _ = head.split(b" ", 2)
    port = int(target.rpartition(b":")[2].partition(b"/")[0])
    if b"Basic dXNlcjpwQHNz" not in head:
        sock.sendall(DENIED)
    elif method == b"CONNECT":
        sock.sendall(b"HTTP/1.0 200 OK" + 2 * (b"\n" if b"lf." in target else b"\r\n"))
        _relay(sock, port)
    else:
        _relay(sock, port, head)


def socks_proxy(sock):
    if 2 in sock.recv(99)[2:]:
        sock.sendall(b"\5\2")
        if sock.recv(99) == b"\1\4user\4p@ss":
            sock.sendall(b"\1\0")
            port = int.from_bytes(sock.recv(300)[-2:])
            sock.sendall(b"\5\0\0\1" + bytes(6))
            _relay(sock, port)


def _alternative_name(name):
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def certificate(path, names=NAMES, *, bits=0, days=9, issuer="ca"):
    """Write a certificate and its key. ``ca.pem`` is the CA."""
    is_ca = path == "ca.pem"
    key = _CA_KEY if is_ca else ec.generate_private_key(ec.SECP256R1())
    key = rsa.generate_private_key(65537, bits) if bits else key
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(1)
    builder = x509.CertificateBuilder(
        x509.Name.from_rfc4514_string(f"CN={issuer}"),
        x509.Name.from_rfc4514_string("CN=ca" if is_ca else "CN=web.corpus.test"),
        key.public_key(),
        x509.random_serial_number(),
        now - 9 * day,
        now + days * day,
    ).add_extension(x509.BasicConstraints(is_ca, None), True)
    if names:
        listed = x509.SubjectAlternativeName([*map(_alternative_name, names)])
        builder = builder.add_extension(listed, False)
    pem, pkcs8 = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    text = builder.sign(_CA_KEY, hashes.SHA256()).public_bytes(pem)
    secret = key.private_bytes(pem, pkcs8, serialization.NoEncryption())
    Path(path).write_bytes(text if is_ca else text + secret)
    return path


def tls(*, ciphers="", version="", alpn=(), mutual=False, sni=None, **fields):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_ciphers(f"{ciphers or 'DEFAULT'}:@SECLEVEL=0")
    if version or ciphers:
        only = ssl.TLSVersion[version or "TLSv1_2"]
        context.minimum_version = context.maximum_version = only
    context.load_cert_chain(certificate("target.pem", **fields))
    if alpn:
        context.set_alpn_protocols(alpn)
    if mutual:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations("ca.pem")
    if sni:
        alert = ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
        context.sni_callback = lambda _, name, __: None if name == sni else alert
    return context
