"""The fleet-wide probe of a rollout: a command, a Prometheus query, or both."""

from __future__ import annotations

import asyncio
import math
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

import msgspec

from pyconsul_client import process
from pyconsul_client.errors import ClientError, reason_of
from pyconsul_support.secret_values import quotable_path

from ..probes import get_url
from ..supervised_child import Program
from ..workload_settings import FleetProbeBlock

TIMEOUT_S = 30.0


class NoResultError(Exception):
    """The probe could not be evaluated. The message quotes no secret or output."""


class _Series(msgspec.Struct):
    value: tuple[float, str]


class _Data(msgspec.Struct, rename="camel"):
    result_type: str
    result: Any


class _Response(msgspec.Struct, rename="camel"):
    data: _Data
    warnings: list[str] | None = None
    is_partial: bool = False
    """VictoriaMetrics sets this field instead of a warning."""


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
    headers = (
        await asyncio.to_thread(_bearer, block.token_file) if block.token_file else {}
    )
    try:
        response = await get_url(
            url.geturl(), TIMEOUT_S, ca_file=block.ca_file, headers=headers
        )
    except ClientError as error:
        # The URL's own parameters can hold a secret.
        cause = str(error).replace(f"?{query}", "")
        raise NoResultError(f"cannot query Prometheus: {cause}") from None
    except OSError, ValueError:
        raise NoResultError("cannot query Prometheus") from None
    if response.status != 200:
        raise NoResultError(f"Prometheus returned status {response.status}")
    values, limit = _values(response.body), block.max or 0.0
    if above := [value for value in values if value > limit]:
        return f"the fleet-wide query returned {max(above):g}, above {limit:g}"
    if not values or any(map(math.isnan, values)):
        raise NoResultError("the query returned no data, or NaN")
    return ""


def _bearer(path: str) -> dict[str, str]:
    """Read the token for each query, because it can be rotated."""
    try:
        token = Path(path).read_text(encoding="utf-8-sig", errors="replace").strip()
    except OSError as error:
        shown = quotable_path(path)
        raise NoResultError(f"cannot read {shown}: {reason_of(error)}") from None
    if not (token and token.isascii() and token.isprintable()):
        raise NoResultError(f"{path} must contain one line with a token")
    return {"Authorization": f"Bearer {token}"}


def _values(body: bytes) -> list[float]:
    try:
        response = msgspec.json.decode(body, type=_Response)
        result = response.data.result
        if response.data.result_type == "scalar":
            result = [{"value": result}]
        series = msgspec.convert(result, list[_Series])
        values = [float(each.value[1]) for each in series]
    except ValueError, RecursionError:
        raise NoResultError("the query returned no instant vector or scalar") from None
    # Prometheus 2 also lists its advice on the style of a query as warnings.
    is_advice = all(each.startswith("PromQL info") for each in response.warnings or ())
    # A ratio of partial sums can be too high or too low.
    if response.is_partial or not is_advice:
        raise NoResultError("Prometheus warns that the result is incomplete")
    return values
