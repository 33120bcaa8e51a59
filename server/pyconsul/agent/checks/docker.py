"""Docker checks, which run a command in a container through the Docker HTTP API.

As in Docker's own tools, ``DOCKER_HOST`` (``unix://``, ``npipe://`` or ``tcp://``)
locates the daemon, and ``DOCKER_TLS_VERIFY`` or ``DOCKER_CERT_PATH`` enables TLS. The
command runs with a TTY, so stdout and stderr arrive as one stream.
"""

from __future__ import annotations

import asyncio
import json
import os
import ssl
from collections.abc import Mapping, Sequence
from typing import Any, cast
from urllib.parse import quote

import msgspec

from pyconsul.agent.checks.dial import dial_error, split_address
from pyconsul.agent.checks.http_client import (
    request_bytes,
    request_once,
    response_parser,
)
from pyconsul.agent.checks.runner import CommandTimeoutError, Probe
from pyconsul.agent.checks.script import exit_status, timeout_message
from pyconsul.agent.checks.status import truncated_output
from pyconsul_client.http.asyncio_connection import Exchange, ResponseParser
from pyconsul_support.keepalive import enable_keepalive
from pyconsul_support.outbound import tls_context
from pyconsul_support.platform.sockets import (
    DOCKER_HOST,
    HAS_NAMED_PIPES,
    HAS_UNIX_SOCKETS,
    NO_UNIX_SOCKETS,
    connect_named_pipe,
)

DEFAULT_HOST = DOCKER_HOST
RESPONSE_BYTES = 1 << 16
"""The maximum number of bytes to keep from a JSON response."""
POLL_S = 0.05
"""Seconds between requests to the Docker daemon for a command's exit code."""


class DockerTls(msgspec.Struct, frozen=True):
    """TLS settings for the Docker daemon.

    ``folder`` contains ``ca.pem``, ``cert.pem`` and ``key.pem``.
    """

    folder: str
    verify: bool

    @classmethod
    def of(cls, environment: Mapping[str, str]) -> DockerTls | None:
        """Return the TLS settings from Docker's environment variables.

        Return ``None`` if the variables do not enable TLS.
        """
        folder = environment.get("DOCKER_CERT_PATH", "")
        verify = bool(environment.get("DOCKER_TLS_VERIFY"))
        if not folder and not verify:
            return None
        return cls(folder or os.path.expanduser("~/.docker"), verify)

    def context(self) -> ssl.SSLContext:
        """Build a TLS context from the certificate files in ``folder``.

        Raises ``OSError`` if a file cannot be loaded.
        """
        ca_file = os.path.join(self.folder, "ca.pem") if self.verify else ""
        made = tls_context(ca_file=ca_file, verify=self.verify)
        certificate = os.path.join(self.folder, "cert.pem")
        if os.path.exists(certificate):
            made.load_cert_chain(certificate, os.path.join(self.folder, "key.pem"))
        return made


class DockerProbe(Probe):
    """A probe that creates, starts and inspects a Docker exec instance."""

    def __init__(
        self,
        container: str,
        args: Sequence[str],
        timeout: float,
        output_max: int,
        host: str = "",
        environment: Mapping[str, str] = os.environ,
    ) -> None:
        self.timeout = timeout + 1.0
        self._limit = timeout
        self._container = container
        self._args = list(args)
        self._output_max = output_max
        self._host = host or environment.get("DOCKER_HOST") or DEFAULT_HOST
        self._tls = DockerTls.of(environment)

    async def run(self) -> tuple[str, str]:
        """Run the command in the container and return the check status and output."""
        try:
            async with asyncio.timeout(self._limit):
                exec_id = await self._create()
                output = await self._start(exec_id)
                code = await self._exit_code(exec_id)
        except TimeoutError:
            raise CommandTimeoutError(timeout_message(self._limit)) from None
        return exit_status(code), output

    async def _create(self) -> str:
        name = self._container
        response = await self._request(
            "POST",
            f"/containers/{quote(name, safe='')}/exec",
            {
                "AttachStdin": False,
                "AttachStdout": True,
                "AttachStderr": True,
                "Tty": True,
                "Cmd": self._args,
            },
        )
        match response.status:
            case 201:
                exec_id = _object(response).get("Id")
                if isinstance(exec_id, str) and exec_id:
                    return exec_id
                raise ValueError("create exec response does not contain an exec id")
            case 404:
                raise ValueError(f"create exec failed for unknown container {name}")
            case 409:
                raise ValueError(
                    f"create exec failed since container {name} is paused or stopped"
                )
            case status:
                raise ValueError(
                    f"create exec failed for container {name} with status {status}: "
                    f"{_message(response)}"
                )

    async def _start(self, exec_id: str) -> str:
        response = await self._request(
            "POST",
            f"/exec/{quote(exec_id, safe='')}/start",
            {"Detach": False, "Tty": True},
            self._output_max,
        )
        if response.status in (200, 101):
            return truncated_output(response.body, response.size, self._output_max)
        name = self._container
        if response.status == 409:
            raise ValueError(
                f"start exec failed since container {name} is paused or stopped"
            )
        raise ValueError(
            f"start exec failed for container {name} with status {response.status}: "
            f"{_message(response)}"
        )

    async def _exit_code(self, exec_id: str) -> int:
        while True:
            code = await self._known_exit_code(exec_id)
            if code is not None:
                return code
            # The output can end before the daemon records the exit code.
            await asyncio.sleep(POLL_S)

    async def _known_exit_code(self, exec_id: str) -> int | None:
        response = await self._request(
            "GET", f"/exec/{quote(exec_id, safe='')}/json", None
        )
        if response.status != 200:
            raise ValueError(
                f"inspect exec failed for container {self._container} with status "
                f"{response.status}: {_message(response)}"
            )
        code = _object(response).get("ExitCode")
        return code if isinstance(code, int) else None

    async def _request(
        self, method: str, target: str, body: Any, keep: int = RESPONSE_BYTES
    ) -> ResponseParser:
        data = b"" if body is None else json.dumps(body).encode()
        headers = [("Host", "docker"), ("Connection", "close")]
        if data:
            headers.append(("Content-Type", "application/json"))
            headers.append(("Content-Length", str(len(data))))
        request = request_bytes(method, target, headers, data)
        response = response_parser(keep)
        await request_once(await self._dial(), request, response)
        return response

    async def _dial(self) -> Exchange:
        loop = asyncio.get_running_loop()
        scheme, _, rest = self._host.partition("://")
        try:
            if scheme == "npipe" and HAS_NAMED_PIPES:
                await connect_named_pipe(exchange := Exchange(), rest)
                return exchange
            if scheme == "unix":
                if not HAS_UNIX_SOCKETS:
                    raise OSError(NO_UNIX_SOCKETS)
                return (await loop.create_unix_connection(Exchange, rest))[1]
            if scheme == "tcp":
                host, port = split_address(rest.strip("/"))
                tls = None if self._tls is None else self._tls.context()
                opened = await loop.create_connection(Exchange, host, port, ssl=tls)
                enable_keepalive(opened[0].get_extra_info("socket"))
                return opened[1]
        except OSError as error:
            text = dial_error(scheme, rest, error)
            raise ValueError(f"Cannot connect to the Docker daemon: {text}") from None
        raise ValueError(f"unable to parse docker host `{self._host}`")


def _object(response: ResponseParser) -> dict[str, Any]:
    try:
        decoded = json.loads(response.body)
    except ValueError:
        return {}
    return cast("dict[str, Any]", decoded) if isinstance(decoded, dict) else {}


def _message(response: ResponseParser) -> str:
    text = _object(response).get("message")
    return str(text) if text else response.body[:200].decode("utf-8", "replace")
