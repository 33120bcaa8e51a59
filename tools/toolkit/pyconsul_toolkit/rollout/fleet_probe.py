"""The fleet-wide probe of a rollout: a command, a Prometheus query, or both."""

from __future__ import annotations

import asyncio
import math
from typing import Any
from urllib.parse import urlencode, urlsplit

import msgspec

from pyconsul_client import process
from pyconsul_client.errors import ClientError

from ..probes import get_url
from ..supervised_child import Program
from ..workload_settings import FleetProbeBlock

TIMEOUT_S = 30.0


class NoResultError(Exception):
    """The probe could not be evaluated. The message quotes no URL or output."""


class _Series(msgspec.Struct):
    value: tuple[float, str]


class _Data(msgspec.Struct, rename="camel"):
    result_type: str
    result: Any


class _Response(msgspec.Struct):
    data: _Data


async def fleet_problem(block: FleetProbeBlock) -> str:
    """Run the probe; return why it has failed, or ``""``. Raises NoResultError."""
    missing: NoResultError | None = None
    for is_set, run in ((block.command, _command), (block.query, _prometheus)):
        try:
            async with asyncio.timeout(TIMEOUT_S):
                if is_set and (problem := await run(block)):
                    return problem
        except TimeoutError:
            missing = NoResultError(f"no result after {TIMEOUT_S:g}s")
        except NoResultError as error:
            missing = error
    if missing is not None:
        raise missing
    return ""


async def _command(block: FleetProbeBlock) -> str:
    outcome = await process.run(Program.of(block.command).argv, output=process.Tail())
    if not outcome.started:
        raise NoResultError("the command cannot start")
    if not outcome.ok and outcome.code != 1:
        raise NoResultError(f"the command failed: {outcome}")
    return "" if outcome.ok else "the fleet-wide probe's command exited with status 1"


async def _prometheus(block: FleetProbeBlock) -> str:
    parts = urlsplit(block.prometheus)
    query = "&".join(filter(None, (parts.query, urlencode({"query": block.query}))))
    url = parts._replace(path=f"{parts.path.rstrip('/')}/api/v1/query", query=query)
    try:
        response = await get_url(url.geturl(), TIMEOUT_S)
    except (ClientError, OSError, ValueError):
        raise NoResultError("Prometheus is unreachable") from None
    if response.status != 200:
        raise NoResultError(f"Prometheus returned status {response.status}")
    values, limit = _values(response.body), block.max or 0.0
    if above := [value for value in values if value > limit]:
        return f"the fleet-wide query returned {max(above):g}, above {limit:g}"
    if not values or any(map(math.isnan, values)):
        raise NoResultError("the query returned no data, or NaN")
    return ""


def _values(body: bytes) -> list[float]:
    try:
        data = msgspec.json.decode(body, type=_Response).data
        if data.result_type == "scalar":
            return [float(msgspec.convert(data.result, tuple[float, str])[1])]
        return [float(s.value[1]) for s in msgspec.convert(data.result, list[_Series])]
    except (ValueError, RecursionError):
        raise NoResultError("the query returned no instant vector or scalar") from None
