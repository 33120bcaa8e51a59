"""``pyconsul connect redirect-traffic``: route TCP through a transparent proxy.

The command installs ``iptables`` NAT rules. No command removes them; they last as long
as the network namespace.
"""

from __future__ import annotations

from typing import cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import command, require_arguments
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line
from pyconsul.mesh.proxy_keys import normalized
from pyconsul_client.commandline import TEXT, UINT, Flag, Flags

from .proxy_lookup import object_field, proxy, text

_IN, _IN_REDIRECT = "CONSUL_PROXY_INBOUND", "CONSUL_PROXY_IN_REDIRECT"
_OUT, _OUT_REDIRECT = "CONSUL_PROXY_OUTPUT", "CONSUL_PROXY_REDIRECT"
_DNS = "CONSUL_DNS_REDIRECT"
_OUTBOUND_PORT = 15001
_OPPOSITE = {"-N": "-X", "-A": "-D", "-I": "-D"}
"""Maps each iptables option that adds a chain or rule to the option that undoes it."""
_FAILING = "Failed to create configuration to apply traffic redirection rules"


class Redirection:
    """The proxy ports to redirect traffic to, and the traffic to exclude."""

    def __init__(self, user: str, inbound: int, outbound: int) -> None:
        self.user = user
        """The UID that the proxy runs as; its connections are not redirected."""
        self.inbound = inbound
        self.outbound = outbound
        self.inbound_ports: list[str] = []
        """Inbound ports that are excluded from redirection. ``outbound_ports``,
        ``networks`` and ``users`` are the exclusions for outbound traffic.
        """
        self.outbound_ports: list[str] = []
        self.networks: list[str] = []
        self.users: list[str] = []
        self.dns_ip, self.dns_port = "", 0

    def rules(self) -> list[list[str]]:
        """Return the ``iptables -t nat`` arguments of each rule, in order."""
        to_proxy = ["-p", "tcp", "-j", "REDIRECT", "--to-port"]
        commands = [["-N", name] for name in (_IN, _IN_REDIRECT, _OUT, _OUT_REDIRECT)]
        commands += [
            ["-A", _OUT_REDIRECT, *to_proxy, str(self.outbound)],
            *self._dns_rules(),
            ["-A", "OUTPUT", "-p", "tcp", "-j", _OUT],
            ["-A", _OUT, "-m", "owner", "--uid-owner", self.user, "-j", "RETURN"],
            ["-A", _OUT, "-d", "127.0.0.1/32", "-j", "RETURN"],
            ["-A", _OUT, "-j", _OUT_REDIRECT],
        ]
        for port in self.outbound_ports:
            commands.append(["-I", _OUT, "-p", "tcp", "--dport", port, "-j", "RETURN"])
        for network in self.networks:
            commands.append(["-I", _OUT, "-d", network, "-j", "RETURN"])
        for user in self.users:
            commands.append(
                ["-I", _OUT, "-m", "owner", "--uid-owner", user, "-j", "RETURN"]
            )
        commands += [
            ["-A", _IN_REDIRECT, *to_proxy, str(self.inbound)],
            ["-A", "PREROUTING", "-p", "tcp", "-j", _IN],
            ["-A", _IN, "-p", "tcp", "-j", _IN_REDIRECT],
        ]
        for port in self.inbound_ports:
            commands.append(["-I", _IN, "-p", "tcp", "--dport", port, "-j", "RETURN"])
        return commands

    def _dns_rules(self) -> list[list[str]]:
        if not (self.dns_ip or self.dns_port):
            return []
        target, queries = self.dns_ip or "127.0.0.1", ["--dport", "53"]
        if self.dns_port:
            # Observed: with a port, queries to other name servers are left alone.
            target, queries = f"{target}:{self.dns_port}", ["-d", target, *queries]
        jumps = {_DNS: ["DNAT", "--to-destination", target], "OUTPUT": [_DNS]}
        return [["-N", _DNS]] + [
            ["-A", chain, "-p", protocol, *queries, "-j", *jump]
            for chain, jump in jumps.items()
            for protocol in ("udp", "tcp")
        ]


@command(
    "Usage: pyconsul connect redirect-traffic [options]\n\n"
    "  Installs iptables rules that redirect all TCP connections in this network\n"
    "  namespace through a transparent proxy. It requires permission to run\n"
    "  iptables.\n\n"
    "      $ pyconsul connect redirect-traffic -proxy-uid=1234 -proxy-id=web-proxy",
    Flag(
        "consul-dns-ip",
        "IPv4 address of the agent's DNS server. Without -consul-dns-port, all DNS "
        "queries are redirected to its port 53.",
    ),
    Flag(
        "consul-dns-port",
        "Port of the agent's DNS server. Only the queries to port 53 of "
        "-consul-dns-ip, or of 127.0.0.1 without that flag, are redirected to it.",
        UINT,
    ),
    Flag(
        "exclude-inbound-port",
        "Inbound port to exclude from redirection.",
        multiple=True,
    ),
    Flag(
        "exclude-outbound-cidr",
        "Destination network to exclude from redirection, in CIDR notation.",
        multiple=True,
    ),
    Flag(
        "exclude-outbound-port",
        "Destination port to exclude from redirection.",
        multiple=True,
    ),
    Flag(
        "exclude-uid",
        "Numeric ID of a user whose outbound connections are not redirected.",
        multiple=True,
    ),
    Flag(
        "netns",
        "Path of the network namespace in which to install the rules.",
        TEXT,
    ),
    Flag(
        "node-name",
        "Catalog node on which to look up -proxy-id, for a host without a client "
        "agent.",
    ),
    Flag(
        "proxy-id",
        "Service ID of the proxy. The ports are read from its registration.",
    ),
    Flag(
        "proxy-inbound-port",
        "Port on which the proxy accepts inbound connections.",
        UINT,
    ),
    Flag(
        "proxy-outbound-port",
        "Port on which the proxy accepts outbound connections. The default is 15001.",
        UINT,
    ),
    Flag("proxy-uid", "Numeric ID of the user that the proxy runs as."),
)
def _redirect(flags: Flags) -> int:
    require_arguments(flags, 0)
    redirection = _from_flags(flags)
    redirection.inbound_ports += flags.many("exclude-inbound-port")
    redirection.outbound_ports += flags.many("exclude-outbound-port")
    redirection.networks += flags.many("exclude-outbound-cidr")
    redirection.users += flags.many("exclude-uid")
    redirection.dns_ip = flags.text("consul-dns-ip")
    redirection.dns_port = flags.number("consul-dns-port")
    _check(redirection)
    _apply(redirection.rules(), flags.text("netns"))
    line("Successfully applied traffic redirection rules")
    return 0


def _from_flags(flags: Flags) -> Redirection:
    user, proxy_id = flags.text("proxy-uid"), flags.text("proxy-id")
    inbound, outbound = (
        flags.number("proxy-inbound-port"),
        flags.number("proxy-outbound-port"),
    )
    if not user:
        raise CommandError("==> -proxy-uid is required")
    if not (proxy_id or inbound):
        raise CommandError("==> either -proxy-id or -proxy-inbound-port are required")
    if proxy_id and (inbound or outbound):
        raise CommandError(
            "==> -proxy-inbound-port or -proxy-outbound-port cannot be provided"
            " together with -proxy-id. "
        )
    node = flags.text("node-name")
    if node and not proxy_id:
        raise CommandError("==> -node-name requires -proxy-id")
    if not proxy_id:
        return Redirection(user, inbound, outbound or _OUTBOUND_PORT)
    client = AgentClient(flags)
    if node:
        return _from_registration(user, _catalog_proxy(client, node, proxy_id))
    failing = f"{_FAILING}: failed to fetch proxy service from Consul Agent"
    return _from_registration(user, proxy(client, proxy_id, failing))


def _catalog_proxy(client: AgentClient, node: str, proxy_id: str) -> Record:
    failing = f"{_FAILING}: failed to fetch proxy service from the catalog"
    path, query = f"/v1/catalog/node-services/{node}", {"merge-central-config": ""}
    listed = client.get(path, query, failing=failing).record() or {}
    for service in cast("list[Record]", listed.get("Services") or []):
        if text(service, "ID") == proxy_id:
            return service
    raise CommandError(
        f'{failing}: node "{node}" has no service "{proxy_id}" that the token can read'
    )


def _from_registration(user: str, service: Record) -> Redirection:
    """Build the traffic redirection settings from a proxy's service registration.

    ``service`` is the registration, and ``user`` is the user ID that the proxy runs as.
    The proxy's metrics ports and exposed path ports are excluded from redirection.
    """
    if service.get("Kind") != "connect-proxy":
        raise CommandError(
            f"{_FAILING}: service {text(service, 'Service')} is not a proxy service"
        )
    settings = object_field(service, "Proxy")
    config = normalized(object_field(settings, "Config"))
    outbound = object_field(settings, "TransparentProxy").get("OutboundListenerPort")
    result = Redirection(
        user,
        _number(config.get("bind_port")) or _number(service.get("Port")),
        _number(outbound) or _OUTBOUND_PORT,
    )
    for key in (
        "envoy_prometheus_bind_addr",
        "envoy_stats_bind_addr",
        "envoy_ready_bind_addr",
    ):
        if port := text(config, key).rpartition(":")[2]:
            result.inbound_ports.append(port)
    paths = cast("list[Record]", object_field(settings, "Expose").get("Paths") or [])
    for path in paths:
        if port := _number(path.get("ListenerPort")):
            result.inbound_ports.append(str(port))
    return result


def _number(value: object) -> int:
    return int(value) if isinstance(value, int | float) else 0


def _check(redirection: Redirection) -> None:
    """Validate the ports, UIDs and networks before any rule is installed."""
    import ipaddress

    own = map(
        str, (redirection.inbound, redirection.outbound, redirection.dns_port or 53)
    )
    for port in (*own, *redirection.inbound_ports, *redirection.outbound_ports):
        if not port.isdecimal() or not 0 < int(port) < 65536:
            raise CommandError(f'{_FAILING}: "{port}" is not a valid port')
    for user in (redirection.user, *redirection.users):
        if not user.isdecimal():
            raise CommandError(f'{_FAILING}: "{user}" is not a numeric user ID')
    try:
        for network in redirection.networks:
            ipaddress.IPv4Network(network, strict=False)
        if redirection.dns_ip:
            ipaddress.IPv4Address(redirection.dns_ip)
    except ValueError as error:
        raise CommandError(f"{_FAILING}: {error}") from None


def _apply(rules: list[list[str]], namespace: str) -> None:
    """Install the iptables rules, removing them again if any rule fails.

    A partial set of rules would block traffic.
    """
    before = ["nsenter", f"--net={namespace}", "--"] if namespace else []
    table = [*before, "iptables", "-t", "nat"]
    for at, rule in enumerate(rules):
        if problem := _run([*table, *rule]):
            for done in reversed(rules[:at]):
                _run([*table, _OPPOSITE[done[0]], *done[1:]])
            raise CommandError(f"Error applying traffic redirection rules: {problem}")


def _run(argv: list[str]) -> str:
    """Run a command; return an error message, or ``""`` on success."""
    import subprocess

    try:
        done = subprocess.run(argv, capture_output=True, text=True, check=False)
    except OSError as error:
        return f"{argv[0]}: {error.strerror}"
    if not done.returncode:
        return ""
    return (
        f"failed to run command: {' '.join(argv)}, err: exit status"
        f" {done.returncode}, output: {done.stderr.strip()}"
    )
