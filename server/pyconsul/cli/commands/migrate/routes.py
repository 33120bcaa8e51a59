"""Find the routes that an API gateway serves now, but that Consul would unbind.

A new Consul leader binds all routes again, by stricter rules than pyconsul's.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from pyconsul.entry_kinds.api_gateway import APIGateway
from pyconsul.entry_kinds.attachments import Route
from pyconsul.entry_kinds.bound_api_gateway import BoundAPIGateway
from pyconsul.entry_kinds.http_route import HTTPRoute
from pyconsul.entry_kinds.registry import decoded
from pyconsul.state.rules.consul.chains import Chain
from pyconsul.state.store import StateStore
from pyconsul.types.errors import CommandError


class Binding(NamedTuple):
    """A route on a gateway's listener."""

    gateway: str
    listener: str
    kind: str
    name: str


def bindings(state: StateStore) -> Iterator[Binding]:
    """Yield the bindings that the last leader has stored."""
    for row in state.config_entries(BoundAPIGateway.KIND).value:
        for listener in BoundAPIGateway.of(row.record).listeners or ():
            for route in listener.routes or ():
                yield Binding(row.record.name, listener.name, route.kind, route.name)


def unbound_by_consul(state: StateStore, datacenter: str) -> dict[tuple[str, str], str]:
    """Return the reason and the remedy for each such route, by its kind and name."""
    found: dict[tuple[str, str], str] = {}
    for gateway, _, kind, name in bindings(state):
        row = state.config_entry(kind, name).value
        if row is not None and isinstance(route := decoded(row.record), Route):
            problem = _protocol_problem(state, route, datacenter)
            if problem := problem or _certificate_problem(state, gateway):
                text = f'it would unbind the route from the gateway "{gateway}"'
                found[kind, name] = f"{text}, because {problem}"
    return found


def _protocol_problem(state: StateStore, route: Route, datacenter: str) -> str:
    # Only the last service decides, and its protocol must match exactly (observed).
    if not (services := [name for name, _ in route.backends()]):
        return ""
    try:
        chain = Chain(
            state.entries_in_consul(datacenter).find,
            services[-1],
            datacenter,
            is_strict=True,
        )
    except CommandError as error:
        return f"{error}. Change that chain, or remove the service from the route"
    needed = "http" if isinstance(route, HTTPRoute) else "tcp"
    if chain.protocol == needed:
        return ""
    return (
        f'it reads the protocol of service "{services[-1]}" as "{chain.protocol}". Set '
        f'Protocol = "{needed}" in its service-defaults, or remove it from the route'
    )


def _certificate_problem(state: StateStore, gateway: str) -> str:
    # One missing certificate stops all listeners of the gateway (observed).
    if (row := state.config_entry(APIGateway.KIND, gateway).value) is None:
        return ""
    for listener in APIGateway.of(row.record).listeners or ():
        for one in listener.tls.certificates or ():
            if state.config_entry(one.kind, one.name).value is None:
                return (
                    f'{one.kind} "{one.name}" does not exist. Create it, or remove it '
                    f'from the listener "{listener.name}"'
                )
    return ""
