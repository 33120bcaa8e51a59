"""Read the inputs of a diagnosis from Envoy's admin interface and the HTTP API."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress

import msgspec

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.errors import CommandError
from pyconsul.mesh.guards import NEEDS_SIDECAR
from pyconsul_client.errors import ClientError
from pyconsul_client.mesh.intentions import ALL_DENIED
from pyconsul_client.oneshot import stream
from pyconsul_client.options import Options, resolve

from . import envoy_state
from .diagnosis import Facts, Intention, Registration
from .envoy_state import ProxyState, Target

RESPONSE_BYTES_MAX = 64 << 20
"""The limit for one admin response. An upstream adds about 6 kB to the largest."""
TIMEOUT_S = 30.0
_OWNERS_MAX = 5


def read_proxy(address: str) -> ProxyState:
    """Query the admin interface at ``address``; raise ``CommandError`` on failure."""
    try:
        # The empty environment keeps the user's ACL token out of these requests.
        options = resolve({}, address=address)
        responses = {path: _download(options, path) for path in envoy_state.PATHS}
        return envoy_state.parse(responses)
    except (ClientError, ValueError) as error:
        raise CommandError(
            f"Error reading Envoy's admin interface at {address}: {error}",
            "Run this command on the proxy's machine or in its pod, and set "
            "-envoy-admin-endpoint to Envoy's admin address.",
        ) from None


def _download(options: Options, path: str) -> bytes:
    deadline = time.monotonic() + TIMEOUT_S
    target = path.replace("|", "%7C")
    status, _, chunks = stream("GET", target, options=options, timeout=TIMEOUT_S)
    body = bytearray()
    with closing(chunks):
        if status != 200:
            raise ValueError(f"{path} returned status {status}")
        for chunk in chunks:
            body += chunk
            if len(body) > RESPONSE_BYTES_MAX:
                raise ValueError(f"{path} is larger than {RESPONSE_BYTES_MAX} bytes")
            if time.monotonic() > deadline:
                raise ValueError(f"{path} took longer than {TIMEOUT_S:g} s")
    return bytes(body)


class _Decision(msgspec.Struct, rename="pascal"):
    allowed: bool


class _Intention(msgspec.Struct, rename="pascal"):
    source_name: str
    destination_name: str
    source_peer: str = ""
    action: str = ""
    description: str = ""
    permissions: list[object] | None = None


class _Check(msgspec.Struct, rename="pascal"):
    node: str
    name: str
    status: str


class _Instance(msgspec.Struct, rename="pascal"):
    checks: list[_Check] | None = None


class _Peering(msgspec.Struct, rename="pascal"):
    state: str


class _Proxy(msgspec.Struct, rename="pascal"):
    destination_service_name: str = ""


class _CatalogService(msgspec.Struct, rename="pascal"):
    service_proxy: _Proxy | None = None


class _StaleData(msgspec.Struct, rename="pascal"):
    data: str
    error: str = ""


class _ProxyStatus(msgspec.Struct, rename="pascal"):
    stale: list[_StaleData]


class Catalog:
    """Queries about the upstreams of the service ``source``.

    A failed request becomes its error message, because Envoy's state alone still gives
    a partial diagnosis.
    """

    def __init__(self, client: AgentClient, source: str) -> None:
        self._client = client
        self._source = source

    def facts(self, targets: Iterable[Target]) -> dict[Target, Facts]:
        """Return the intention and the registration of each target."""
        return {
            target: Facts(
                _or_error(self._intention, target),
                _or_error(self._registration, target),
            )
            for target in targets
        }

    def stale_data(self, proxy_id: str) -> dict[str, str] | str:
        """Return the error of each type of data that the agent cannot update."""
        path = f"/v1/agent/proxy-status/{proxy_id}"
        try:
            response = self._client.get(path, failing="HTTP API", absent_ok=True)
            if response.status == 404:
                return "this agent does not have the proxy, or does not report on it."
            status = _decode(response.body, _ProxyStatus)
        except CommandError as error:
            return str(error)
        return {item.data: item.error for item in status.stale}

    def owners(self, ip: str) -> dict[Target, Facts] | str:
        """Return the facts about the mesh services that have the address ``ip``."""
        tags = ("virtual", "consul-virtual")
        fields = (f'ServiceTaggedAddresses["{tag}"].Address' for tag in tags)
        matches = " or ".join(f'{field} == "{ip}"' for field in fields)
        query = {"filter": f'ServiceKind == "connect-proxy" and ({matches})'}
        try:
            names = self._get("/v1/catalog/services", dict[str, object], query)
            proxies = [
                item.service_proxy
                for name in sorted(names)[:_OWNERS_MAX]
                for item in self._get(
                    f"/v1/catalog/service/{name}", list[_CatalogService], query
                )
            ]
        except CommandError as error:
            return str(error)
        return self.facts({Target(to.destination_service_name) for to in proxies if to})

    def _intention(self, target: Target) -> Intention | str:
        if target.peer is not None:
            return "a peer's intentions are private"
        source, destination = self._source, target.service
        query = {"source": source, "destination": destination}
        allowed = self._get("/v1/connect/intentions/check", _Decision, query).allowed
        if not allowed and (restriction := self._restriction(destination)):
            return Intention(allowed, restriction=restriction)
        # A service's token can always list its intentions by source.
        for match in self._matches("source", source):
            if match.destination_name in (destination, "*") and not match.source_peer:
                name = f"{match.source_name} => {match.destination_name}"
                if not allowed and match.action == "allow":
                    cause = "a required JWT or Envoy extension overrides the intention"
                    return Intention(allowed, name, restriction=f"{cause} {name}")
                return Intention(allowed, name, bool(match.permissions))
        return Intention(allowed)

    def _restriction(self, destination: str) -> str:
        """Return why the servers deny all callers of a service, or ``""``."""
        with suppress(CommandError):  # The token might not read these intentions.
            for match in self._matches("destination", destination)[:1]:
                text = match.description
                is_blanket = match.action == "deny" and text.startswith(ALL_DENIED)
                if is_blanket and not text.endswith(NEEDS_SIDECAR):
                    return text.removeprefix(ALL_DENIED)
        return ""

    def _matches(self, side: str, name: str) -> list[_Intention]:
        matches = self._get(
            "/v1/connect/intentions/match",
            dict[str, list[_Intention] | None],
            {"by": side, "name": name},
        )
        return matches.get(name) or []

    def _registration(self, target: Target) -> Registration | str:
        if target.peer == "":
            return "Envoy does not name the peer"
        query = {"peer": target.peer or "", "dc": target.datacenter}
        query = {name: value for name, value in query.items() if value}
        instances, proxies = (
            self._get(f"/v1/health/{kind}/{target.service}", list[_Instance], query)
            for kind in ("service", "connect")
        )
        failing = [
            f'"{check.name}" on node {check.node}'
            for proxy in proxies
            for check in proxy.checks or ()
            if check.status in ("critical", "maintenance")
        ]
        state = self._peering_state(target.peer) if target.peer else ""
        return Registration(len(instances), len(proxies), sorted(set(failing)), state)

    def _peering_state(self, peer: str) -> str:
        try:
            response = self._client.get(
                f"/v1/peering/{peer}", failing="", absent_ok=True
            )
            return (
                "MISSING"
                if response.status == 404
                else _decode(response.body, _Peering).state
            )
        except CommandError:
            return ""  # A service's token usually lacks peering:read.

    def _get[T](self, path: str, kind: type[T], query: dict[str, str]) -> T:
        return _decode(self._client.get(path, query, failing="HTTP API").body, kind)


def _decode[T](body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=kind)
    except msgspec.DecodeError as error:
        raise CommandError(f"unexpected response from the HTTP API: {error}") from None


def _or_error[T](read: Callable[[Target], T], target: Target) -> T | str:
    try:
        return read(target)
    except CommandError as error:
        return str(error)
