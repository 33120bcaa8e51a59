"""Probe whether a tool's child or service is healthy."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from urllib.parse import unquote, urlsplit

from pyconsul_client import process
from pyconsul_client.errors import ClientError, TransportError, reason_of
from pyconsul_client.http.asyncio_connection import KeepAliveConnection
from pyconsul_client.http.responses import MAX_BODY, Response
from pyconsul_client.options import resolve
from pyconsul_client.records import AgentService, HealthCheck
from pyconsul_client.transport import HttpTransport
from pyconsul_support.formats.host_port import split_host_port

from .supervised_child import Program
from .workload_settings import ProbeBlock

PROBE_TIMEOUT_S = 5.0
PASSING = "passing"


async def probe(block: ProbeBlock) -> str:
    """Run the block's probes; return the first problem, or ``""``.

    The problem is published, so it quotes no URL, command or output.
    """
    kind = "TCP"
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            if block.tcp:
                _, writer = await asyncio.open_connection(*split_host_port(block.tcp))
                writer.close()
            kind = "HTTP"
            if block.http:
                response = await get_url(block.http, PROBE_TIMEOUT_S, keeps_body=False)
                if not 200 <= response.status < 300:
                    return f"the HTTP probe got status {response.status}"
            kind = "command"
            if block.command:
                argv = Program.of(block.command).argv
                outcome = await process.run(argv, output=process.Tail())
                if not outcome.ok:
                    result = outcome if outcome.started else "it cannot start"
                    return f"the command probe failed: {result}"
    except TimeoutError:
        return f"the {kind} probe timed out"
    except OSError as error:
        return f"the {kind} probe failed: {reason_of(error)}"
    except ClientError, ValueError:
        return f"the {kind} probe got no response"
    return ""


class _BoundedTransport(HttpTransport):
    """A transport whose connections limit or discard a body while they read it."""

    max_body: int = MAX_BODY
    keeps_body = True

    def connection(self) -> KeepAliveConnection:
        connection = super().connection()
        connection.max_body, connection.keeps_body = self.max_body, self.keeps_body
        return connection


async def get_url(
    url: str,
    timeout_s: float,
    *,
    ca_file: str = "",
    headers: Mapping[str, str] | None = None,
    max_body: int = MAX_BODY,
    keeps_body: bool = True,
) -> Response:
    """Fetch a URL of a server other than Consul; raises ClientError.

    The request uses no proxy, and follows redirects only within the origin. It fails
    as soon as more than ``max_body`` bytes have arrived.
    """
    parts = urlsplit(url)
    target = parts.path or "/"
    if parts.query:
        target += f"?{parts.query}"
    host = parts.netloc.rpartition("@")[2]
    # Ignore the environment, so that the Consul token is not sent to other servers.
    options = resolve({}, address=f"{parts.scheme}://{host}", ca_file=ca_file)
    if parts.username is not None:
        options.auth = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
    transport = _BoundedTransport(options, http2=False)
    transport.max_body, transport.keeps_body = max_body, keeps_body
    try:
        return await transport.request("GET", target, headers=headers, within=timeout_s)
    except TransportError as error:
        # The message quotes the URL, which can contain a secret.
        reason = str(error).removeprefix(f'Get "{options.url}{target}": ')
        raise type(error)(reason) from error.__cause__
    finally:
        await transport.aclose()


def is_passing(
    services: Mapping[str, AgentService],
    checks: Mapping[str, HealthCheck],
    *,
    service: str,
    check: str,
) -> bool:
    """Return whether the agent's ``check``, or else its ``service``, exists and passes.

    A service passes if the checks of its local instances and of the node do.
    """
    if check:
        return check in checks and checks[check].status == PASSING
    instances = {
        key for key, each in services.items() if service in (key, each.service)
    }
    return bool(instances) and all(
        each.status == PASSING
        for each in checks.values()
        if not each.service_id or each.service_id in instances
    )
