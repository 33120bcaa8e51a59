"""The browser flow of ``pyconsul login -type=oidc`` (RFC 8252)."""

from __future__ import annotations

import json
import queue
import socket
import socketserver
import sys
import threading
import webbrowser
from collections.abc import Callable
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from secrets import compare_digest, token_urlsafe
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from pyconsul.acl.oidc import LOGIN_TTL_S
from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.errors import CommandError
from pyconsul_client.commandline import Flags
from pyconsul_support.platform.host import has_browser
from pyconsul_support.platform.sockets import bind_listener

_PATH = "/oidc/callback"
_FLAG = "oidc-callback-listen-addr"


class _Listener(socketserver.ThreadingTCPServer):
    """Receives the browser's redirect from the provider."""

    daemon_threads = True  # Browsers open connections that they never use.

    def __init__(self, host: str, port: int) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.state = ""
        self.results = queue.SimpleQueue[dict[str, str]]()
        self._where = host, port
        super().__init__(self._where, _Callback)

    def server_bind(self) -> None:
        bind_listener(self.socket, self._where)
        self.server_address = self.socket.getsockname()


class _Callback(BaseHTTPRequestHandler):
    timeout = 10

    def do_GET(self) -> None:
        listener = self.server
        assert isinstance(listener, _Listener)
        path, _, query = self.path.partition("?")
        result = dict(parse_qsl(query))
        state = result.get("state", "").encode()
        if path != _PATH or not compare_digest(state, listener.state.encode()):
            self._respond(400, "This request does not belong to the current login.")
            return
        self._respond(200, "You can close this page and return to the terminal.")
        listener.results.put(result)

    def _respond(self, status: int, text: str) -> None:
        with suppress(OSError):
            self.send_response(status)
            self.send_header("Content-Type", "text/plain; charset=utf-8")
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text.encode())

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, because the URL contains the authorization code."""


def log_in(flags: Flags) -> dict[str, Any]:
    """Let the user log in with a browser, and return the new ACL token."""
    client, address = AgentClient(flags), flags.text(_FLAG)
    login = {"AuthMethod": flags.text("method"), "ClientNonce": token_urlsafe(24)}

    def post(step: str, **fields: object) -> dict[str, Any]:
        body, path = json.dumps(login | fields).encode(), f"/v1/acl/oidc/{step}"
        response = client.send("POST", path, {}, body, failing="Error logging in")
        return response.record() or {}

    with _listen(address) as listener:
        uri, meta = f"http://{address}{_PATH}", flags.mapping("meta")
        url = str(post("auth-url", RedirectURI=uri, Meta=meta)["AuthURL"])
        listener.state = dict(parse_qsl(urlsplit(url).query))["state"]
        _in_background(listener.serve_forever, 0.05)
        print(
            f"Log in with your browser at:\n\n    {url}\n", file=sys.stderr, flush=True
        )
        if has_browser():
            _in_background(webbrowser.open, url)
        try:
            result = listener.results.get(timeout=LOGIN_TTL_S)
        except queue.Empty:
            raise CommandError(
                f"Error logging in: no login within {LOGIN_TTL_S // 60} minutes"
            ) from None
        finally:
            listener.shutdown()
    if error := result.get("error"):
        detail = result.get("error_description") or error
        raise CommandError(f"Error logging in: the provider reports {detail!r}")
    code, issuer = result.get("code", ""), result.get("iss", "")
    return post("callback", State=listener.state, Code=code, Iss=issuer)


def _listen(address: str) -> _Listener:
    try:
        parts = urlsplit(f"//{address}")
        if not (parts.hostname and parts.port):
            raise ValueError("expected HOST:PORT")
        return _Listener(parts.hostname, parts.port)
    except (OSError, ValueError) as error:
        raise CommandError(f"Cannot listen on -{_FLAG}={address}: {error}") from None


def _in_background(function: Callable[[Any], object], argument: object) -> None:
    threading.Thread(target=function, args=(argument,), daemon=True).start()
