"""Application instances that report how a proxy has reached them.

An instance accepts plain text, TLS and the PROXY protocol on one port. Its response
has its address and a description of the transport.
"""

import contextlib
import re
import selectors
import socket
import ssl
import threading
import zlib

from certificates import server_files
from running_agent import free_port


def _ipv6_or(other):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return other
    return "::1"


HOSTS = ("127.0.0.1", "127.0.0.2", _ipv6_or("127.0.0.4"))
_HELLO_EXTENSIONS = (0, 10, 13, 16, 43, 13172)
"""SNI, curves, signature algorithms, ALPN, versions and NPN."""
_SERVER = re.compile(rb"name=([^;]+);")
_PROXY = re.compile(rb"x-proxy: (\S+)", re.IGNORECASE)


class Instances:
    """A set of instances. The body of ``/BACKEND/hold/KEY`` waits for ``release``."""

    def __init__(self, folder):
        [self.tls] = server_files(folder, "dc1")
        self._context = context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.tls.cert_file, self.tls.key_file)
        context.load_verify_locations(self.tls.ca_file)
        context.verify_mode, context.num_tickets = ssl.CERT_OPTIONAL, 0
        context.options |= ssl.OP_NO_TICKET
        context.set_alpn_protocols(["http/1.1", "h2"])
        self.checks = {}
        """The transport of the last HTTP check, by proxy's socket and server."""
        self.alive = {}
        """The listeners and connections of each running instance, by port."""
        self._holds = {}
        self._selector, self._lock = selectors.DefaultSelector(), threading.Lock()
        self._is_closed = False
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def start(self):
        """Start an instance, and return its port."""
        port = free_port()
        with self._lock:
            self.alive[port] = set()
            for host in HOSTS:
                family = socket.AF_INET6 if ":" in host else socket.AF_INET
                listener = socket.create_server((host, port), family=family)
                listener.setblocking(False)
                self.alive[port].add(listener)
                self._selector.register(listener, selectors.EVENT_READ, port)
        return port

    def crash(self, port):
        with self._lock:
            for one in self.alive.pop(port):
                with contextlib.suppress(OSError):
                    one.shutdown(socket.SHUT_RDWR)
                with contextlib.suppress(KeyError):
                    self._selector.unregister(one)
                one.close()

    def release(self, key):
        self._event(key.encode()).set()

    def close(self):
        self._is_closed = True
        self._acceptor.join()
        for port in list(self.alive):
            self.crash(port)
        for event in list(self._holds.values()):
            event.set()
        self._selector.close()

    def _event(self, key):
        return self._holds.setdefault(key, threading.Event())

    def _accept(self):
        while not self._is_closed:
            for key, _ in self._selector.select(0.05):
                with self._lock, contextlib.suppress(OSError):
                    connection = key.fileobj.accept()[0]
                    # TLS takes over the socket, so a crash needs its own descriptor.
                    self.alive[key.data].add(handle := connection.dup())
                    arguments = key.data, connection, handle
                    threading.Thread(target=self._run, args=arguments).start()

    def _run(self, port, connection, handle):
        # A TCP check closes the connection at any point.
        with connection, contextlib.suppress(OSError, IndexError, EOFError):
            self._serve(connection)
        with self._lock:
            self.alive.get(port, set()).discard(handle)
            handle.close()

    def _serve(self, connection):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        host, port = connection.getsockname()[:2]
        transport = f"from={connection.getpeername()[0]}{_proxy_header(connection)}"
        if _peek(connection, 1) == b"\x16":
            transport += _client_hello(connection)
            connection = self._context.wrap_socket(connection, server_side=True)
            transport += ",certificate" * bool(connection.getpeercert())
        with connection, connection.makefile("rb") as stream:
            while head := b"".join(iter(lambda: stream.readline().strip(b"\r\n"), b"")):
                if head.startswith(b"PRI"):
                    return _serve_http2(connection, stream, f"{port} {transport},h2")
                if name := _SERVER.search(head):
                    proxy = _PROXY.search(head)[1].partition(b";")[0]
                    self.checks[proxy.decode(), name[1].decode()] = host, transport
                body = f"{port} {host},{transport}".encode()
                start = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body)
                if hold := re.match(rb"GET /\S+/hold/(\S+)", head):
                    connection.sendall(start)
                    self._event(hold[1]).wait()
                    start = b""
                connection.sendall(start + body)
        return None


def _peek(connection, count):
    return connection.recv(count, socket.MSG_PEEK | socket.MSG_WAITALL)


def _read(connection, count):
    if len(data := connection.recv(count, socket.MSG_WAITALL)) < count:
        raise EOFError
    return data


def _proxy_header(connection):
    start = _peek(connection, 5)
    if start == b"PROXY":
        while _read(connection, 1) != b"\n":
            pass
        return ",proxy1"
    if start == b"\r\n\r\n\0":
        size = int.from_bytes(_read(connection, 16)[14:])
        return f",proxy2:{len(_read(connection, size)) if size else 0}"
    return ""


def _client_hello(connection):
    """Describe the ciphers and extensions that the client offers."""
    record = _peek(connection, 5 + int.from_bytes(_peek(connection, 5)[3:]))
    at = 44 + record[43]
    end = at + 2 + int.from_bytes(record[at : at + 2])
    text = f",tls{record[10]},ciphers:{zlib.crc32(record[at:end]):x}"
    at = end + 1 + record[end] + 2
    while at < len(record):
        kind, size = (int.from_bytes(record[n : n + 2]) for n in (at, at + 2))
        if kind in _HELLO_EXTENSIONS:
            text += f",{kind}:{zlib.crc32(record[at : at + 4 + size]):x}"
        text += ",tickets" * (kind == 35)
        at += 4 + size
    return text


def _serve_http2(connection, stream, text):
    """Respond to each HEADERS frame with the status 200 and ``text``."""

    def frame(kind, flags, stream_id, payload=b""):
        return len(payload).to_bytes(3) + bytes((kind, flags)) + stream_id + payload

    stream.read(len("SM\r\n\r\n"))
    connection.sendall(frame(4, 0, bytes(4)) + frame(4, 1, bytes(4)))
    while head := stream.read(9):
        stream.read(int.from_bytes(head[:3]))
        if head[3] == 1:
            body = frame(0, 1, head[5:], text.encode())
            connection.sendall(frame(1, 4, head[5:], b"\x88") + body)
