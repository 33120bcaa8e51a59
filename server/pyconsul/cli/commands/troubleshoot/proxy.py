"""``pyconsul troubleshoot upstreams`` and ``proxy``: diagnose an Envoy's upstreams."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import command, require_arguments, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line, print_json, table
from pyconsul_client.commandline import Flag, Flags

if TYPE_CHECKING:
    from .diagnosis import Finding

_ADMIN = Flag(
    "envoy-admin-endpoint",
    "Address and port of Envoy's admin interface.",
    default="127.0.0.1:19000",
)


@command(
    "Usage: pyconsul troubleshoot upstreams [options]\n\n"
    "  Lists the upstreams of an Envoy proxy, each with the flag that selects it in\n"
    "  'pyconsul troubleshoot proxy'. The command queries only Envoy.\n\n"
    "      $ pyconsul troubleshoot upstreams",
    _ADMIN,
    server=True,
    listing=True,
)
def _upstreams(flags: Flags) -> int:
    from .diagnosis import targets_of
    from .sources import read_proxy

    require_arguments(flags, 0)
    as_json = wants_json(flags)
    state = read_proxy(flags.text("envoy-admin-endpoint"))
    records: list[dict[str, object]] = []
    rows: list[tuple[str, str]] = []
    for upstream in state.upstreams:
        services = [str(target) for target in targets_of(state, [upstream])]
        envoy_id = "" if upstream.addresses else upstream.id
        records.append(
            {
                "EnvoyID": envoy_id,
                "IPs": upstream.addresses,
                "Services": services,
                "Clusters": upstream.clusters,
            }
        )
        ips = [f"-upstream-ip={cidr.partition('/')[0]}" for cidr in upstream.addresses]
        selectors = ips or [f"-upstream-envoy-id={envoy_id}"]
        rows += ((flag, ", ".join(services) or "-") for flag in selectors)
    if as_json:
        return print_json(records)
    if rows:
        table([("Upstream", "Services"), *sorted(rows)])
    else:
        line(f"The proxy of {state.service} has no upstreams.")
    if state.is_transparent:
        line("A transparent proxy has only the upstreams that intentions allow.")
    return 0


@command(
    "Usage: pyconsul troubleshoot proxy [options]\n\n"
    "  Explains why an Envoy proxy cannot reach an upstream, and what to do. It\n"
    "  checks certificates, stale or rejected configuration, instances and\n"
    "  intentions, and sends no traffic to the upstream. The exit status is 2 if a\n"
    "  check fails, and 1 if the command cannot run.\n\n"
    "      $ pyconsul troubleshoot proxy -upstream-envoy-id=db",
    _ADMIN,
    Flag(
        "upstream-envoy-id",
        "ID of an explicit upstream, as 'pyconsul troubleshoot upstreams' lists it.",
    ),
    Flag("upstream-ip", "IP address that the application dials (transparent proxy)."),
    server=True,
    listing=True,
)
def _proxy(flags: Flags) -> int:
    require_arguments(flags, 0)
    as_json = wants_json(flags)
    findings = list(dict.fromkeys(_diagnose(flags)))
    failed = dict.fromkeys(item.check for item in findings if item.status == "failure")
    if as_json:
        names = ("Status", "Check", "Message", "Advice")
        print_json([dict(zip(names, finding, strict=True)) for finding in findings])
        return 2 if failed else 0
    for finding in findings:
        line(f"[{finding.status}] {finding.check}: {finding.message}")
        if finding.advice:
            line(f"    {finding.advice}")
    if failed:
        line(f"Failed checks: {', '.join(failed)}")
        return 2
    line("No check failed.")
    return 0


def _diagnose(flags: Flags) -> Iterator[Finding]:
    from . import diagnosis
    from .sources import Catalog, read_proxy

    envoy_id, ip_text = flags.text("upstream-envoy-id"), flags.text("upstream-ip")
    if bool(envoy_id) == bool(ip_text):
        raise CommandError(
            "Pass either -upstream-envoy-id or -upstream-ip",
            "'pyconsul troubleshoot upstreams' lists their values.",
        )
    try:
        ip = ipaddress.ip_address(ip_text.partition("%")[0]) if ip_text else None
    except ValueError:
        raise CommandError(f'-upstream-ip: "{ip_text}" is not an IP address') from None
    client = AgentClient(flags)
    state = read_proxy(flags.text("envoy-admin-endpoint"))
    catalog = Catalog(client, state.service)
    yield from diagnosis.diagnose_proxy(state, datetime.now(UTC))
    freshness = diagnosis.diagnose_freshness(catalog.stale_data(state.proxy_id))
    if state.clusters or freshness.status == "failure":
        yield freshness
    if not state.clusters:
        return  # The findings above say why Envoy has no configuration.
    upstreams = [
        upstream
        for upstream in state.upstreams
        if (upstream.matches(ip) if ip else upstream.id == envoy_id)
    ]
    if upstreams:
        facts = catalog.facts(diagnosis.targets_of(state, upstreams))
        yield from diagnosis.diagnose_upstream(state, upstreams, facts)
    elif ip:
        yield from diagnosis.diagnose_unknown_ip(
            state, str(ip), catalog.owners(str(ip))
        )
    else:
        yield from diagnosis.diagnose_unknown_id(state, envoy_id)
