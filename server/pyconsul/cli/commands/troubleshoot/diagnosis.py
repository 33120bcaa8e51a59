"""Explain why a proxy cannot reach an upstream. This module performs no I/O.

Envoy's counters start when Envoy starts, so a counter alone is only a warning. It
becomes a failure together with current evidence, such as a missing resource.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Literal, NamedTuple

from .envoy_state import (
    OUTBOUND_LISTENER,
    Certificate,
    Cluster,
    Host,
    ProxyState,
    Target,
    Upstream,
    listener_id,
)

Status = Literal["ok", "unknown", "warning", "failure"]
_LISTED_MAX = 5
_QUOTED_MAX = 300
_PEM = re.compile(r"-----BEGIN.*", re.DOTALL)
_AGENT_LOG = (
    "Search the log of the proxy's agent, or of the servers if it has no agent, for "
    '"Envoy".'
)


class Finding(NamedTuple):
    """The result of one check, and what the user should do about it."""

    status: Status
    check: str
    message: str
    advice: str = ""


class Intention(NamedTuple):
    """How intentions treat connections from the proxy's service to a target."""

    allowed: bool
    name: str = ""
    """The deciding intention, such as ``web => *``; empty for the default policy."""
    has_permissions: bool = False
    restriction: str = ""
    """Why connections are denied, if the cause is not the action of an intention."""


class Registration(NamedTuple):
    """What the catalog contains about a target."""

    instances: int
    proxies: int
    failing_checks: Sequence[str] = ()
    peering_state: str = ""


class Facts(NamedTuple):
    """The HTTP API's information about a target. A string is a request's error."""

    intention: Intention | str
    registration: Registration | str


def targets_of(state: ProxyState, upstreams: Iterable[Upstream]) -> list[Target]:
    """Return the services whose ``Facts`` the diagnosis of ``upstreams`` needs."""
    clusters = _clusters(state, upstreams)
    return list(dict.fromkeys(to for cluster in clusters for to in cluster.targets))


def _clusters(state: ProxyState, upstreams: Iterable[Upstream]) -> list[Cluster]:
    names = dict.fromkeys(name for upstream in upstreams for name in upstream.clusters)
    return [state.clusters[name] for name in names if name in state.clusters]


def diagnose_proxy(state: ProxyState, now: datetime) -> Iterator[Finding]:
    """Check what all upstreams depend on: the xDS stream and the certificates."""
    is_connected = state.stats.get("control_plane.connected_state")
    if is_connected:
        yield Finding("ok", "xds", "Envoy is connected to its xDS server.")
    elif is_connected is None and state.clusters:
        # Envoy has been connected, so its stats matcher must exclude the gauge.
        yield Finding(
            "warning",
            "xds",
            "Envoy does not report whether it is connected to its xDS server.",
            "Include control_plane.connected_state in the proxy's stats_matcher.",
        )
    else:
        yield Finding(
            "failure",
            "xds",
            "Envoy is not connected to its xDS server, so it gets no configuration, "
            "endpoints or certificates.",
            "Check that the agent or consul-dataplane is running, that the gRPC port "
            f"is open, and that its token has service:write on {state.service}.",
        )
        if not state.clusters:
            return
    if not state.leaves:
        message = f"Envoy has no leaf certificate for {state.service}."
        advice = f"Check the CA with 'pyconsul doctor'. {_AGENT_LOG}"
        yield Finding("failure", "certificate", message, advice)
        return
    problems = [
        *_validity("The proxy's leaf certificate", state.leaves, now),
        *_validity("A CA certificate that the proxy trusts", state.roots, now),
    ]
    yield from dict.fromkeys(problems) or [
        Finding("ok", "certificate", "The proxy's own certificates are valid.")
    ]


def diagnose_freshness(stale: Mapping[str, str] | str) -> Finding:
    """Check that the agent updates the proxy's data.

    ``stale`` has the error for each type of stale data, or is the request's error.
    """
    if isinstance(stale, str):
        message = f"Cannot tell whether the proxy's data is current: {stale}"
        return Finding("unknown", "data", message)
    if not stale:
        return Finding("ok", "data", "The agent keeps the proxy's data up to date.")
    cause = next(filter(None, stale.values()), "")
    return Finding(
        "failure",
        "data",
        f"The agent cannot update the proxy's data ({', '.join(stale)}), so Envoy "
        f"uses a stale configuration{cause and ': '}{cause[:_QUOTED_MAX]}.",
        "Check the token of the service's registration, and that the agent reaches "
        "the servers. Run 'pyconsul doctor'.",
    )


def _validity(
    subject: str, certificates: Iterable[Certificate], now: datetime
) -> Iterator[Finding]:
    for certificate in certificates:
        start, end = certificate.valid_from, certificate.expiration_time
        if end and end.timestamp() < now.timestamp():
            yield Finding(
                "failure",
                "certificate",
                f"{subject} expired on {end:%Y-%m-%d at %H:%M} UTC.",
                "Renewal needs the xDS stream and a working CA. Run 'pyconsul doctor'.",
            )
        elif start and start.timestamp() > now.timestamp():
            yield Finding(
                "failure",
                "certificate",
                f"{subject} is not valid before {start:%Y-%m-%d at %H:%M} UTC.",
                "Synchronize the clocks of this machine and the servers.",
            )


def diagnose_upstream(
    state: ProxyState, upstreams: Sequence[Upstream], facts: Mapping[Target, Facts]
) -> Iterator[Finding]:
    """Check the configuration, endpoints, TLS and intentions of one upstream."""
    yield from list(_configuration(state, upstreams)) or [
        Finding("ok", "configuration", "Envoy accepted the upstream's configuration.")
    ]
    for cluster in _clusters(state, upstreams):
        yield from _instances(state, cluster, facts)
        for target in cluster.targets:
            if target.peer is not None:
                yield _peer_intention(state, cluster, target)
                continue
            finding = _intention(state.service, target, facts[target].intention)
            if finding.status == "failure" and target != cluster.targets[0]:
                message = f"{finding.message} It is a failover target."
                finding = finding._replace(status="warning", message=message)
            yield finding


def diagnose_unknown_id(state: ProxyState, envoy_id: str) -> Iterator[Finding]:
    """Explain why no listener has the ID ``envoy_id``."""
    yield from _rejected_updates(state)
    known = sorted({item.id for item in state.upstreams} - {OUTBOUND_LISTENER})
    yield Finding(
        "failure",
        "configuration",
        f"The proxy has no upstream with the ID {envoy_id}."
        + (f" It has {_listed(known)}." if known else ""),
        "This is a transparent proxy, so pass -upstream-ip."
        if state.is_transparent
        else "Add the upstream to the proxy's registration. If it is already there, "
        "the agent's log says why it was omitted.",
    )


def diagnose_unknown_ip(
    state: ProxyState, ip: str, owners: Mapping[Target, Facts] | str
) -> Iterator[Finding]:
    """Explain why a transparent proxy has no route for ``ip``.

    ``owners`` has the services with that address, or is the error of their lookup.
    """
    yield from _rejected_listeners(state, OUTBOUND_LISTENER)
    message = f"The proxy does not route {ip} through the mesh."
    advice = "The upstream needs a sidecar, and an intention that allows this service."
    if isinstance(owners, str):
        yield _not_checked("instances", f"The service at {ip}", owners)
    elif not owners:
        advice = (
            "No mesh service that your token can read has this virtual IP. Look it up "
            "in DNS as NAME.virtual.consul, and check that the service has a sidecar."
        )
    else:
        message += f" The address belongs to {_listed([str(to) for to in owners])}."
        for target, facts in owners.items():
            yield _intention(state.service, target, facts.intention)
    if not state.is_transparent:
        advice = (
            "Envoy has no outbound listener. Set the proxy's Mode to transparent, or "
            "pass -upstream-envoy-id for an explicit upstream."
        )
    yield Finding("failure", "configuration", message, advice)


# -- configuration


def _configuration(
    state: ProxyState, upstreams: Sequence[Upstream]
) -> Iterator[Finding]:
    yield from _rejected_listeners(state, upstreams[0].id)
    missing: list[str] = []
    for upstream in upstreams:
        if upstream.missing_routes:
            missing.append(f"the routes of {upstream.missing_routes}")
        absent = (name for name in upstream.clusters if name not in state.clusters)
        missing += (f"the cluster {name}" for name in absent)
        is_rejected = upstream.listener in state.rejected_listeners
        if not upstream.is_listening and not is_rejected:
            missing.append(f"the listener {upstream.listener}")
    rejections = list(_rejected_updates(state))
    if missing and rejections:
        yield Finding(
            "failure",
            "configuration",
            f"Envoy rejected configuration, and lacks {_listed(missing)}.",
            f"Fix the setting that Envoy reported. {_AGENT_LOG}",
        )
    elif missing:
        message = f"Envoy is still waiting for {_listed(missing)}."
        yield Finding("failure", "configuration", message, _AGENT_LOG)
    else:
        yield from rejections


def _rejected_listeners(state: ProxyState, envoy_id: str) -> Iterator[Finding]:
    for name, details in state.rejected_listeners.items():
        if listener_id(name) == envoy_id:
            yield Finding(
                "failure",
                "configuration",
                f"Envoy rejected the listener {name}: {_quoted(details)}",
                "Stop the program that uses the port, or change LocalBindPort."
                if "already in use" in details
                else "Fix that setting in the proxy's registration or config entries.",
            )


def _rejected_updates(state: ProxyState) -> Iterator[Finding]:
    """Report rejected clusters, endpoints and routes, which Envoy only counts."""
    count = sum(
        value
        for name, value in state.stats.items()
        if name.endswith(".update_rejected") and ".lds." not in name
    )
    if count:
        message = f"Envoy has rejected {count} configuration updates since it started."
        yield Finding("warning", "configuration", message, _AGENT_LOG)


# -- instances


def _instances(
    state: ProxyState, cluster: Cluster, facts: Mapping[Target, Facts]
) -> Iterator[Finding]:
    name = str(cluster.targets[0]) if cluster.targets else cluster.name
    if cluster.hosts is None:
        message = f"Envoy has no list of endpoints for {name}, so none was checked."
        yield Finding("unknown", "instances", message)
        return
    healthy = [host for host in cluster.hosts if host.passes_checks]
    if not healthy:
        reasons = [_no_instance(to, facts[to].registration) for to in cluster.targets]
        yield Finding(
            "failure",
            "instances",
            " ".join(
                [f"{name} has no healthy instance.", *(why for why, _ in reasons)]
            ),
            reasons[0][1] if reasons else "",
        )
        return
    message = f"{name} has {len(healthy)} of {len(cluster.hosts)} endpoints healthy."
    yield Finding("ok", "instances", message)
    failing = [host for host in healthy if host.never_connected or host.is_ejected]
    if failing:
        status = "failure" if len(failing) == len(healthy) else "warning"
        yield Finding(status, *_failed_connections(state, cluster, name, failing))
    elif count := _stat(state, cluster, "ssl.fail_verify_san", "ssl.fail_verify_error"):
        yield Finding(
            "warning",
            "certificate",
            f"Envoy has rejected {count} certificates of {name} since it started.",
            "Run this command again. If the number grows, the problem still exists.",
        )


def _no_instance(target: Target, registration: Registration | str) -> tuple[str, str]:
    """Return why a target has no healthy endpoint, and what to do."""
    service = shlex.quote(target.service)
    if isinstance(registration, str):
        reason = f"The catalog was not checked: {_quoted(registration)}"
        return reason, f"Run 'pyconsul health {service}'."
    if registration.peering_state not in ("", "ACTIVE"):
        return (
            f"The peering with {target.peer} is {registration.peering_state.lower()}.",
            f"Run 'pyconsul peering read -name={shlex.quote(target.peer or '')}'.",
        )
    if registration.failing_checks:
        checks = _listed([_quoted(check) for check in registration.failing_checks])
        where = "in the peer" if target.peer else "for details"
        return f"Failing checks: {checks}.", f"Run 'pyconsul health {service}' {where}."
    if registration.proxies:
        return (
            f"The catalog has healthy proxies for {target}, but none reached Envoy.",
            "Check the subset filters of its service-resolver, the mesh gateways, and "
            f"that the proxy's token has service:read and node:read. {_AGENT_LOG}",
        )
    if target.peer:
        return (
            "The peer sends no instance of it.",
            f"In the peer, add {service} to the exported-services entry, and check "
            "that it has a sidecar.",
        )
    if registration.instances:
        reason = f"{target} is registered, but it has no sidecar proxy."
        return reason, "Register a sidecar for it, or link it to a terminating gateway."
    reason = f"No service called {target} is registered, or your token cannot read it."
    return reason, "Check the upstream's name with 'pyconsul catalog services'."


def _failed_connections(
    state: ProxyState, cluster: Cluster, name: str, hosts: Sequence[Host]
) -> tuple[str, str, str]:
    """Return the check, message and advice for healthy endpoints that do not work."""
    addresses = _listed([str(host) for host in hosts])
    if _stat(state, cluster, "ssl.fail_verify_san"):
        return (
            "certificate",
            f"The certificate at {addresses} belongs to another service, not {name}.",
            "Correct the address and port in that sidecar's registration, or "
            "deregister it if it no longer exists.",
        )
    if _stat(state, cluster, "ssl.fail_verify_error"):
        return (
            "certificate",
            f"The certificate at {addresses} has expired or is from an untrusted CA.",
            f"Run this command for the sidecar of {name}, and check that it belongs to "
            "this cluster and that its clock is correct.",
        )
    if all(host.never_connected for host in hosts):
        return (
            "connection",
            f"Every connection to {name} at {addresses} has failed.",
            "Check that its sidecar is running, and that no firewall blocks the port.",
        )
    return (
        "connection",
        f"Envoy has ejected {addresses} of {name} after repeated failures.",
        "Check that the application behind that sidecar is running, and read its log.",
    )


def _stat(state: ProxyState, cluster: Cluster, *names: str) -> int:
    return sum(state.stats.get(f"cluster.{cluster.name}.{name}", 0) for name in names)


# -- intentions


def _intention(source: str, target: Target, intention: Intention | str) -> Finding:
    pair = f"{source} to {target}"
    if isinstance(intention, str):
        return _not_checked("intention", f"The intention from {pair}", intention)
    if intention.restriction:
        return Finding(
            "failure",
            "intention",
            f"Connections from {pair} are denied: {_quoted(intention.restriction)}.",
            "An allow intention does not change this. 'pyconsul doctor' names the "
            "config entry of an unsupported extension, which you must remove from it.",
        )
    if intention.has_permissions:
        return Finding(
            "warning",
            "intention",
            f"The intention {intention.name} has HTTP permissions. Requests that they "
            "do not allow get status 403.",
            "Run 'pyconsul config read -kind=service-intentions "
            f"-name={shlex.quote(target.service)}'.",
        )
    if intention.allowed:
        return Finding("ok", "intention", f"Connections from {pair} are allowed.")
    return Finding(
        "failure",
        "intention",
        f"The intention {intention.name} denies connections from {pair}."
        if intention.name
        else f"No intention allows connections from {pair}. The default is to deny.",
        "To allow them, run 'pyconsul intention create -replace -allow "
        f"{shlex.join([source, target.service])}'.",
    )


def _peer_intention(state: ProxyState, cluster: Cluster, target: Target) -> Finding:
    """Infer a denial from Envoy's counters, because a peer's intentions are private."""
    advice = (
        f"In the peer, the service-intentions entry of {target.service} must allow the "
        f"source {state.service} with this cluster's name as its Peer."
    )
    denied = _stat(state, cluster, "upstream_rq_403")
    received = _stat(state, cluster, "upstream_cx_rx_bytes_total")
    if denied and denied == _stat(state, cluster, "upstream_rq_completed"):
        symptom = "has answered every request with status 403"
    elif _stat(state, cluster, "ssl.handshake") and not received:
        symptom = "accepts the proxy's certificate but has never sent a response"
    else:
        message = f"The intentions of {target} cannot be read from this cluster."
        return Finding("unknown", "intention", message, advice)
    message = f"{target} {symptom}, so an intention probably denies {state.service}."
    return Finding("failure", "intention", message, advice)


def _not_checked(check: str, subject: str, error: str) -> Finding:
    return Finding(
        "unknown",
        check,
        f"{subject} was not checked: {_quoted(error)}",
        "Pass -http-addr with the address of an agent or a server, and a token with "
        "service:read on both services.",
    )


def _listed(items: Sequence[str]) -> str:
    more = len(items) - _LISTED_MAX
    return ", ".join(items[:_LISTED_MAX]) + (f" and {more} more" if more > 0 else "")


def _quoted(text: str) -> str:
    """Shorten another program's message, which can quote a resource's private key."""
    text = " ".join(_PEM.sub("...", text).split())
    return text if len(text) <= _QUOTED_MAX else f"{text[:_QUOTED_MAX]}..."
