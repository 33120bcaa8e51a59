"""Handler for ``/v1/agent/connect/ca/leaf``: leaf certificates for services."""

from __future__ import annotations

import asyncio
from typing import Any

from pyconsul.acl.denials import identify_token
from pyconsul.acl.permissions import (
    SERVICE_WRITE,
)
from pyconsul.http.bodies.encoding import json_response
from pyconsul.http.reads import read_options
from pyconsul.http.routes.agent.api import AgentApi
from pyconsul.http.routing import HandlerResult, Request, Response, Routes
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.gotime import time_text
from pyconsul.types.mesh import IssuedCert


def _leaf_dict(issued: IssuedCert) -> dict[str, Any]:
    return {
        "SerialNumber": issued.serial_number,
        "CertPEM": issued.cert_pem,
        "PrivateKeyPEM": issued.private_key_pem,
        "Service": issued.service,
        "ServiceURI": issued.service_uri,
        "ValidAfter": time_text(issued.valid_after),
        "ValidBefore": time_text(issued.valid_before),
        "CreateIndex": issued.create_index,
        "ModifyIndex": issued.modify_index,
    }


class _LeafHandlers:
    def __init__(self, agent: AgentApi) -> None:
        self._agent = agent

    def leaf(self, request: Request) -> HandlerResult:
        """Return a service's leaf certificate and private key.

        With ``?index``, block until a newer certificate is issued.
        """
        options = read_options(request)
        if not request.argument:
            raise ConsulError("URI must be either service, agent, server, or kind")

        async def respond() -> Response:
            try:
                issued = await self._agent.leaf(
                    request.argument,
                    options.get("datacenter", ""),
                    options["token"],
                    options.get("min_query_index", 0),
                    options.get("max_query_time", 0),
                )
            except PermissionDeniedError as error:
                text = identify_token(
                    str(error), request.app.resolver, options["token"]
                )
                raise PermissionDeniedError(text) from None
            headers = b"X-Consul-Index: %d\r\n" % issued.modify_index
            return json_response(request, _leaf_dict(issued), headers)

        return asyncio.get_running_loop().create_task(respond())


def add_routes(routes: Routes, agent: AgentApi) -> None:
    """Add the leaf certificate route."""
    routes.add(
        "agent/connect/ca/leaf/", GET=_LeafHandlers(agent).leaf, acl=SERVICE_WRITE
    )
    """
    GET /v1/agent/connect/ca/leaf/{service}
    Returns a service's leaf certificate and private key. A blocking query returns when
    the agent renews the certificate. The agent caches one certificate for each service
    and token, and drops it within 30 seconds after the token loses its permission.
    Shared: blocking, dc
    Example: /v1/agent/connect/ca/leaf/orders
    """
