"""Clients for an HAProxy that listens on a Unix socket."""

import contextlib
import http.client
import socket
import ssl
import threading

_ANY_CERTIFICATE = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_ANY_CERTIFICATE.check_hostname = False
_ANY_CERTIFICATE.verify_mode = ssl.CERT_NONE


@contextlib.contextmanager
def connected(path, server_name=None):
    """Connect over TLS if there is a ``server_name``."""
    with socket.socket(socket.AF_UNIX) as plain:
        plain.settimeout(30)
        plain.connect(str(path))
        if server_name is None:
            yield plain
            return
        with _ANY_CERTIFICATE.wrap_socket(plain, server_hostname=server_name) as secure:
            yield secure


def get(connection, **headers):
    """Return the status and the body of a response."""
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    connection.sendall(f"GET / HTTP/1.1\r\n{lines}\r\n".encode())
    with http.client.HTTPResponse(connection) as response:
        response.begin()
        return response.status, response.read().decode(errors="replace")


def presented(path, server_name):
    """Return the certificate that a client gets, in PEM format."""
    with connected(path, server_name) as secure:
        return ssl.DER_cert_to_PEM_cert(secure.getpeercert(binary_form=True))


@contextlib.contextmanager
def repeating(request):
    """Call ``request`` in a thread until the block ends, and collect its results."""
    results, done = [], threading.Event()

    def repeat():
        while not (results and done.wait(0.001)):
            try:
                results.append(request())
            except (OSError, http.client.HTTPException) as error:
                results.append(repr(error))

    (thread := threading.Thread(target=repeat)).start()
    try:
        yield results
    finally:
        done.set()
        thread.join()
