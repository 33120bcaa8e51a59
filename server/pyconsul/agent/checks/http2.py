"""gRPC and HTTP/2 ping checks, with one connection per probe."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from urllib.parse import unquote

from pyconsul.agent.checks.dial import Context, dial, dial_unix, split_address
from pyconsul.agent.checks.fallback import first_success
from pyconsul.agent.checks.http2_client import Http2Exchange
from pyconsul.agent.checks.http_proxy import Proxy
from pyconsul.agent.checks.runner import Probe
from pyconsul.lib import protobuf
from pyconsul.lib.grpc import HEALTH_CHECK, Status, framed, only_message
from pyconsul_support.formats.host_port import join_host_port

MAX_TEXT = 1024
"""The maximum number of characters to show from a server's error message."""
SERVING = {0: "UNKNOWN", 1: "SERVING", 2: "NOT_SERVING", 3: "SERVICE_UNKNOWN"}


def rpc_error(code: int, text: str) -> str:
    """Return the error message that Go would give for a failed gRPC call."""
    try:
        name = Status(code).name.title().replace("_", "")
    except ValueError:
        name = f"Code({code})"
    return f"rpc error: code = {name} desc = {text[:MAX_TEXT]}"


class _Exchange(Http2Exchange):
    """One call of the gRPC health service."""

    def serving(self) -> int:
        """Return the gRPC health status in the response, where 1 means SERVING.

        Raises ``ValueError`` if the call failed.
        """
        code = self._fields.get(b"grpc-status", "")
        if not code.isdecimal():
            status = self._fields[b":status"]
            if status != "200":
                text = f"unexpected HTTP status code received from server: {status}"
                raise ValueError(rpc_error(Status.UNKNOWN, text))
            text = "server closed the stream without sending trailers"
            raise ValueError(rpc_error(Status.INTERNAL, text))
        if int(code[:4]):
            text = unquote(self._fields.get(b"grpc-message", ""))
            raise ValueError(rpc_error(int(code[:4]), text))
        try:
            return int(protobuf.decode(only_message(self._body)).get(1, 0))
        except ValueError as error:
            raise ValueError(rpc_error(Status.INTERNAL, str(error))) from None


@dataclass(eq=False)
class _Http2Probe(Probe):
    address: str
    timeout: float
    tls: Context | None
    server_name: str


class PingProbe(_Http2Probe):
    """A probe that passes if the server acknowledges an HTTP/2 PING."""

    async def run(self) -> tuple[str, str]:
        """Send a PING and return the check status and output."""
        try:
            transport, ping = await dial(
                Http2Exchange, *split_address(self.address), self.tls, self.server_name
            )
        except ValueError as error:
            return "critical", f"Failed to dial to {self.address}: {error}"
        try:
            await ping.ended
        except (OSError, ValueError) as error:
            return "critical", f"HTTP2 ping failed: {error}"
        finally:
            transport.close()
        return "passing", "HTTP2 ping was successful"

    def timeout_text(self) -> tuple[str, str]:
        """Return the check status and output for a timeout."""
        return "critical", "HTTP2 ping failed: context deadline exceeded"


@dataclass(eq=False)
class GrpcProbe(_Http2Probe):
    """A probe that passes if ``grpc.health.v1.Health/Check`` returns SERVING."""

    exposed: Callable[[], tuple[str, int] | None] | None = None
    """Returns the address of the proxy that exposes this check (``expose.checks``)."""

    async def run(self) -> tuple[str, str]:
        """Call the gRPC health service and return the check status and output.

        If the check's address has the form ``host:port/name``, it checks the service
        ``name``.
        """
        address, _, service = self.address.partition("/")
        call: _Exchange | None = None
        if self.exposed and (proxy := self.exposed()) is not None:
            with suppress(ValueError):  # the proxy might not be running yet
                call = await self._call(join_host_port(*proxy), service)
        try:
            call = call or await self._call(address, service)
        except ValueError as error:
            return "critical", rpc_error(Status.UNAVAILABLE, str(error))
        status = call.serving()
        if status == 1:
            return "passing", f"gRPC check {self.address}: success"
        shown = SERVING.get(status, str(status))
        return "critical", f"gRPC {self.address} serving status: {shown}"

    async def _dial(
        self, address: str, make: Callable[[], _Exchange]
    ) -> tuple[asyncio.Transport, _Exchange]:
        """Connect to a gRPC target directly, or else through ``HTTPS_PROXY``."""
        scheme, _, rest = address.partition(":")
        if scheme == "unix" and not rest.isdecimal():
            return await dial_unix(make, rest, self.tls, self.server_name)
        host, port = split_address(address)
        ways = [partial(dial, make, host, port, self.tls, self.server_name)]
        with suppress(ValueError):
            if proxy := Proxy.for_url(f"https://{join_host_port(host, port)}"):
                ways.append(partial(ways[0], tunnel=proxy.tunnel))
        return await first_success(ways, lambda made: made[0].abort())

    async def _call(self, address: str, service: str) -> _Exchange:
        """Send one gRPC health check request and return the completed call.

        Raises ``ValueError`` if the connection fails.
        """
        # A gateway can route by the TLS name, which Consul sends as the authority.
        authority = (self.tls and self.server_name) or address
        headers = {
            b":method": b"POST",
            b":scheme": b"https" if self.tls else b"http",
            b":path": HEALTH_CHECK.encode(),
            b":authority": authority.encode(),
            b"content-type": b"application/grpc",
            b"te": b"trailers",
        }
        protocol = partial(
            _Exchange, [*headers.items()], framed(protobuf.text(1, service))
        )
        try:
            transport, call = await self._dial(address, protocol)
        except ValueError as error:
            raise ValueError(
                f'connection error: desc = "transport: Error while dialing: {error}"'
            ) from None
        try:
            await call.ended
        except OSError as error:
            raise ValueError(str(error)) from None
        finally:
            transport.close()
        return call

    def timeout_text(self) -> tuple[str, str]:
        """Return the check status and output for a timeout."""
        return "critical", rpc_error(
            Status.DEADLINE_EXCEEDED, "context deadline exceeded"
        )
