"""The agent on which ``leave``, ``reload``, ``restart`` and ``maint`` act.

Unlike other commands, these affect the agent that receives the request, so an address
that is right for administering the cluster can be wrong for them.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, cast

from pyconsul.cli.agent_client import AgentClient, AgentResponse, Record
from pyconsul.cli.errors import CommandError
from pyconsul_client.commandline import DIRECTORY, Flag, Flags
from pyconsul_support.formats.host_port import join_host_port
from pyconsul_support.system.terminal import printable

if TYPE_CHECKING:
    from pyconsul.config.model import AgentConfig

CLUSTER_ADDRESS = "PYCONSUL_CLUSTER_ADDR"
"""The variable with which ``env.sh`` marks its address as an arbitrary server's."""
INSTALLED = "/etc/pyconsul"
"""The configuration directory of the systemd unit."""
CONFIG_DIR = Flag(
    "config-dir",
    "Act on this host's agent, and read its address and token from this configuration "
    "directory, such as /etc/pyconsul.",
    DIRECTORY,
)
_RECOVERY = ("agent_recovery",)
_USE_LOCAL = f"For this host's agent, pass -config-dir={INSTALLED} as root."
_RESTRICTIONS = {
    "Access is restricted": (
        "http_config.allow_write_http_from does not include this client's address. "
        "No token overrides that setting."
    ),
    "Endpoint is blocked by agent configuration": (
        "http_config.block_endpoints includes this endpoint. No token overrides that "
        "setting."
    ),
}
_LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "::1"}


class TargetAgent:
    """Sends a request to the selected agent, and reports which node that is."""

    def __init__(self, flags: Flags) -> None:
        self._flags = flags
        self._environ = dict(os.environ)
        self._tokens: Mapping[str, str] = {}
        self._node = ""
        self._directory = flags.text("config-dir")
        if "config-dir" in flags.given:
            config = _read_config(self._directory)
            self._tokens = config.acl_tokens
            if not flags.text("http-addr"):
                self._environ["CONSUL_HTTP_ADDR"] = _local_address(config)
                self._environ.pop("CONSUL_HTTP_SSL", None)

    def client(self, tokens: Iterable[str] = _RECOVERY) -> AgentClient:
        """Return a client with the first configured one of these ``acl.tokens``."""
        environ = self._environ
        if token := next(filter(None, map(self._tokens.get, tokens)), ""):
            environ = environ | {
                "CONSUL_HTTP_TOKEN": token,
                "CONSUL_HTTP_TOKEN_FILE": "",
            }
        return AgentClient(self._flags, environ)

    def reject_arbitrary_server(self, failing: str) -> None:
        """Raise ``CommandError`` if only ``env.sh`` has selected another host."""
        address = self._environ.get(CLUSTER_ADDRESS)
        if (
            address
            and address == self._environ.get("CONSUL_HTTP_ADDR")
            and not self._flags.text("http-addr")
            and not _is_this_host(self.client().host)
        ):
            raise CommandError(
                f"{failing}: env.sh points to another host, {address}. {_USE_LOCAL} "
                "For a remote server, pass -http-addr=https://ADDRESS:8501."
            )

    def put(
        self,
        path: str,
        query: Mapping[str, str | list[str]],
        *,
        failing: str,
        tokens: Iterable[str] = _RECOVERY,
    ) -> AgentResponse:
        """Send the command's request."""
        # Existing scripts get the same output as from Consul, also on stderr.
        if sys.stderr.isatty() or self._directory:
            self._node = self._describe()  # An agent that has left cannot be queried.
        try:
            return self.client(tokens).put(path, query, failing=failing)
        except CommandError as error:
            if not (remedy := self._remedy(error, next(iter(tokens)))):
                raise
            raise CommandError(f"{error.message}\n{remedy}", error.advice) from None

    def report_node(self) -> None:
        """Print the node that has received the request to stderr."""
        if self._node:
            sys.stdout.flush()
            print(printable(f"Node: {self._node}"), file=sys.stderr)

    def _remedy(self, error: CommandError, token: str) -> str:
        is_denied = error.status == 403
        for response, remedy in _RESTRICTIONS.items():
            if is_denied and f"({response})" in error.message:
                return remedy
        if not self._directory:
            return _USE_LOCAL if is_denied and os.path.isdir(INSTALLED) else ""
        if is_denied:
            return (
                f"Set acl.tokens.{token} in {self._directory} if it is missing, and "
                "run 'systemctl reload pyconsul'. You can also pass another token with "
                "-token-file."
            )
        if error.status is not None or self._flags.text("http-addr"):
            return ""
        return "If the agent still listens on an earlier address, also pass -http-addr."

    def node_name(self) -> str:
        """Return the agent's node name, or ``""`` if the token lacks ``agent:read``."""
        with contextlib.suppress(CommandError):
            own = self.client().get("/v1/agent/self", failing="").record() or {}
            return str(cast("Record", own.get("Config") or {}).get("NodeName") or "")
        return ""

    def _describe(self) -> str:
        return f"{self.node_name() or 'the agent'} at {self.client().address}"


def _read_config(directory: str) -> AgentConfig:
    from pyconsul.agent.main import lenient_host_facts
    from pyconsul.config.builder import build
    from pyconsul.config.flags import ParsedFlags
    from pyconsul.types.errors import ConsulError

    # The agent can get data_dir from a flag, and any directory passes the validation.
    flags = ParsedFlags(sources=[directory], scalars={"data_dir": os.curdir})
    try:
        return build(flags, lenient_host_facts())
    except (ConsulError, OSError) as error:
        raise CommandError(
            f"Error reading -config-dir: {error}\nThe files must be valid and "
            "readable, which usually requires root. Otherwise, pass -token-file "
            "instead of -config-dir."
        ) from None


def _local_address(config: AgentConfig) -> str:
    for scheme, hosts, port in (
        ("http", config.http_addrs, config.ports.http),
        ("https", config.https_addrs, config.ports.https),
    ):
        for host in hosts if port > 0 else ():
            if host.startswith("unix://"):
                return host
            ip = _LOOPBACK.get(host.strip("[]"), host.strip("[]"))
            if _is_this_host(ip) and _is_this_host(config.bind_addr.strip("[]")):
                return f"{scheme}://{join_host_port(ip, port)}"
    raise CommandError("-config-dir: that agent has no HTTP address on this host")


def _is_this_host(host: str) -> bool:
    """Return whether every address of ``host`` belongs to this machine."""
    import ipaddress
    import socket

    from pyconsul_support.system.interfaces import interfaces

    try:
        found = {str(row[4][0]) for row in socket.getaddrinfo(host, None)}
    except OSError, UnicodeError:
        return False
    others = found - {*_LOOPBACK, *(each.address for each in interfaces())}
    return all(ipaddress.ip_address(ip).is_loopback for ip in others)
