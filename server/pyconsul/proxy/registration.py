"""Self-registration and heartbeats of a proxy that runs with ``-register``."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from pyconsul.lib.operations.tools import ToolOperations
from pyconsul.proxy.config import LOOPBACK, Plan
from pyconsul_client.client import Client
from pyconsul_client.errors import ApiError, ClientError

_log = logging.getLogger("proxy")
_TTL = "30s"
_BEAT_S = 10.0


class Registration:
    """Registers the proxy as a service on the local agent while ``run`` is active."""

    def __init__(
        self,
        client: Client,
        plan: Plan,
        suffix: str = "",
        operations: ToolOperations | None = None,
    ) -> None:
        assert plan.public is not None, "registration requires a public listener"
        self._client = client
        name = f"{plan.service}-proxy"
        self._id = f"{name}-{suffix}" if suffix else name
        self._check = f"{self._id}-ttl"
        self._heartbeats = (operations or ToolOperations(_log)).single(
            "heartbeat", "heartbeat failed", logging.WARNING
        )
        self._definition = {
            "Kind": "connect-proxy",
            "ID": self._id,
            "Name": name,
            "Address": plan.public.host or LOOPBACK,
            "Port": plan.public.port,
            "Proxy": {"DestinationServiceName": plan.service},
            "Check": {
                "CheckID": self._check,
                "Name": "proxy heartbeat",
                "TTL": _TTL,
                "Notes": "Built-in proxy will heartbeat this check.",
                "Status": "passing",
            },
        }

    async def run(self) -> None:
        """Register and send heartbeats until cancelled, then deregister.

        The proxy registers again if the agent has lost the registration.
        """
        agent, is_known = self._client.agent, False
        try:
            while True:
                try:
                    if not is_known:
                        await agent.register_service(self._definition)
                        is_known = True
                    await agent.update_check(self._check, "passing")
                    self._heartbeats.succeeded()
                except ClientError as error:
                    self._heartbeats.failed(error)
                    is_known = is_known and not isinstance(error, ApiError)
                await asyncio.sleep(_BEAT_S)
        finally:
            with suppress(ClientError):
                await agent.deregister_service(self._id)
