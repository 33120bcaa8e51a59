"""Entry point of the ``pyconsul`` command: find the subcommand and run it.

Imports are deferred so that ``pyconsul kv get`` starts as fast as ``consul kv get``. A
command's module is imported only when the command runs. The behaviour matches the
Consul 1.10.11 CLI.
"""

from __future__ import annotations

from pyconsul_support.runtime.startup import starting

with starting():
    import sys
    from collections.abc import Sequence
    from importlib import import_module
    from typing import TYPE_CHECKING, NoReturn

    import click

    from pyconsul_client.commandline import (
        HELP,
        Command,
        did_you_mean,
        exit_process,
        run,
    )
    from pyconsul_support.platform.service import run_program
    from pyconsul_support.system.terminal import escape_terminal_output

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

VERSION = ("-v", "-version", "--version")
UNKNOWN_COMMAND = 127
"""Exit status when there is no such command."""

_MODULES = {
    ".commands.acl.advice": {
        "acl advice check": "Tests ACL rules against a token's recorded requests",
        "acl advice list": "Lists the tokens whose requests were recorded",
        "acl advice read": "Prints the proposed policy of a token",
        "intention advice": "Proposes intentions from upstreams and connections",
    },
    ".commands.acl.auth_method": {
        "acl auth-method create": "Creates an auth method",
        "acl auth-method delete": "Deletes an auth method",
        "acl auth-method list": "Lists the auth methods",
        "acl auth-method read": "Prints an auth method",
        "acl auth-method update": "Updates an auth method",
    },
    ".commands.acl.binding_rule": {
        "acl binding-rule create": "Creates a binding rule",
        "acl binding-rule delete": "Deletes a binding rule",
        "acl binding-rule list": "Lists the binding rules",
        "acl binding-rule read": "Prints a binding rule",
        "acl binding-rule update": "Updates a binding rule",
    },
    ".commands.acl.general": {
        "acl bootstrap": "Creates the bootstrap (management) token",
        "acl explain": "Explains why a token has or lacks a permission",
        "acl set-agent-token": "Sets one of the agent's ACL tokens",
    },
    ".commands.acl.policy": {
        "acl policy create": "Creates a policy",
        "acl policy delete": "Deletes a policy",
        "acl policy list": "Lists the policies",
        "acl policy read": "Prints a policy",
        "acl policy update": "Updates a policy",
    },
    ".commands.acl.role": {
        "acl role create": "Creates a role",
        "acl role delete": "Deletes a role",
        "acl role list": "Lists the roles",
        "acl role read": "Prints a role",
        "acl role update": "Updates a role",
    },
    ".commands.acl.templated": {
        "acl templated-policy list": "Lists the policy templates",
        "acl templated-policy preview": (
            "Prints the rules that a templated policy grants"
        ),
        "acl templated-policy read": "Prints a policy template",
    },
    ".commands.acl.token": {
        "acl token clone": "Creates a token with the same permissions as another",
        "acl token create": "Creates a token",
        "acl token delete": "Deletes a token",
        "acl token list": "Lists the tokens",
        "acl token read": "Prints a token",
        "acl token update": "Updates a token",
    },
    ".commands.agent": {
        "agent": "Runs an agent",
        "validate": "Validates configuration files",
    },
    ".commands.catalog": {
        "catalog datacenters": "Lists the known datacenters",
        "catalog nodes": "Lists the nodes of a datacenter",
        "catalog services": "Lists the services of a datacenter",
    },
    ".commands.changes": {"changes": "Lists recent changes in the cluster"},
    ".commands.completion": {
        "completion install": "Installs completion for your shell",
        "completion show": "Prints the completion script",
    },
    ".commands.config": {
        "config delete": "Deletes a config entry",
        "config list": "Lists the config entries of a kind",
        "config read": "Prints a config entry",
        "config write": "Writes a config entry",
    },
    ".commands.connect.ca_expose": {
        "connect ca get-config": "Prints the CA configuration",
        "connect ca set-config": "Updates the CA configuration",
        "connect expose": "Exposes a service through an ingress gateway",
    },
    ".commands.connect.envoy": {
        "connect envoy": "Runs Envoy as a sidecar proxy or gateway"
    },
    ".commands.connect.proxy": {
        "connect proxy": "Runs the built-in proxy for a service"
    },
    ".commands.connect.redirect_traffic": {
        "connect redirect-traffic": "Redirects traffic through a transparent proxy"
    },
    ".commands.debug": {"debug": "Captures an agent's metrics, logs and profiles"},
    ".commands.doctor": {
        "doctor": "Checks a cluster and explains how to fix its problems"
    },
    ".commands.event": {"event": "Fires a user event"},
    ".commands.external_checks": {
        "external-checks": "Runs the health checks of nodes without an agent"
    },
    ".commands.health": {"health": "Lists service instances with their health"},
    ".commands.info": {"info": "Prints the agent's runtime statistics"},
    ".commands.intention": {
        "intention check": "Checks whether a connection is allowed",
        "intention create": "Allows or denies connections",
        "intention delete": "Deletes an intention",
        "intention get": "Prints an intention",
        "intention list": "Lists the intentions",
        "intention match": "Lists the intentions that apply to a service",
    },
    ".commands.keyring": {"keyring": "Manages gossip encryption keys"},
    ".commands.kv.get": {"kv get": "Prints a key or a prefix"},
    ".commands.kv.history": {
        "kv diff": "Compares a key or a prefix with an earlier point",
        "kv history": "Lists earlier values, or manages the KV history",
        "kv rollback": "Restores the earlier values of a key or a prefix",
    },
    ".commands.kv.import_export": {
        "kv export": "Exports a KV tree as JSON",
        "kv import": "Imports a KV tree from JSON or YAML",
    },
    ".commands.kv.put_delete": {
        "kv delete": "Deletes a key or a prefix",
        "kv put": "Writes a key",
    },
    ".commands.login": {
        "login": "Logs in with an auth method and saves the ACL token",
        "logout": "Deletes a token created by login",
    },
    ".commands.maint": {"maint": "Controls maintenance mode for a node or service"},
    ".commands.membership": {
        "force-leave": "Marks a failed member as left",
        "join": "Joins the agent to a cluster",
        "keygen": "Generates a gossip encryption key",
        "leave": "Leaves the cluster gracefully and stops the agent",
        "members": "Lists the members of the cluster",
        "reload": "Reloads the agent's configuration",
        "restart": "Restarts or upgrades a client agent without closing its ports",
    },
    ".commands.migrate.command": {
        "migrate check": "Reports what a migration would not carry over"
    },
    ".commands.migrate.hand_back": {
        "migrate hand-back": "Converts a stopped server's data for Consul"
    },
    ".commands.migrate.status": {
        "migrate status": "Shows a live migration's progress and its next step"
    },
    ".commands.migrate.virtual_ips": {
        "migrate restore-virtual-ips": "Sets manual virtual IPs again after a hand-back"
    },
    ".commands.monitor": {"monitor": "Streams the agent's log"},
    ".commands.operator.area": {
        "operator area create": "Creates a network area",
        "operator area delete": "Leaves a network area and deletes it",
        "operator area join": "Joins servers of the peer datacenter",
        "operator area list": "Prints the network areas",
        "operator area members": "Prints the servers of network areas",
        "operator area update": "Changes whether a network area uses TLS",
    },
    ".commands.operator.autopilot_state": {
        "operator autopilot state": "Prints the servers and their health",
        "operator upgrade check": "Prints what autopilot would do in an upgrade",
    },
    ".commands.operator.raft_autopilot": {
        "operator autopilot dismiss": "Stops reporting a lost server",
        "operator autopilot get-config": "Prints the autopilot configuration",
        "operator autopilot set-config": "Updates the autopilot configuration",
        "operator raft list-peers": "Prints the Raft peers",
        "operator raft remove-peer": "Removes a Raft peer",
        "operator raft transfer-leader": "Transfers leadership to another server",
        "operator replication": "Prints the status of replication from the primary",
    },
    ".commands.operator.usage": {
        "operator usage instances": "Counts services and instances"
    },
    ".commands.override": {
        "override delete": "Deletes a rule",
        "override list": "Lists the rules",
        "override set": "Creates or replaces a rule",
    },
    ".commands.peering.peerings": {
        "peering delete": "Deletes a cluster peering",
        "peering establish": "Redeems a peering token",
        "peering exported-services": "Lists the services exported to a peer",
        "peering generate-token": "Creates a peering token",
        "peering list": "Lists the cluster peerings",
        "peering read": "Prints a cluster peering",
    },
    ".commands.rollout.control": {
        "rollout abort": "Marks the version of a rollout as failed",
        "rollout pause": "Stops hosts from applying changes",
        "rollout promote": "Ends a canary that waits for promotion",
        "rollout release": "Sends the present version to all hosts without a trial",
        "rollout resume": "Continues a paused rollout, or retries a failed one",
        "rollout revert": "Restores the keys of the last released version",
    },
    ".commands.rollout.status": {
        "rollout status": "Prints which host has which version",
        "rollout wait": "Waits until the hosts run a change",
    },
    ".commands.rtt": {"rtt": "Estimates the round-trip time between two nodes"},
    ".commands.services": {
        "services deregister": "Deregisters services from the agent",
        "services register": "Registers services with the agent",
    },
    ".commands.peering.exports": {
        "services export": "Exports a service to cluster peers",
        "services exported-services": "Lists the exported services",
    },
    ".commands.snapshot": {
        "snapshot decode": "Prints every record of a snapshot",
        "snapshot inspect": "Summarizes the contents of a snapshot",
        "snapshot restore": "Restores the server state from a snapshot",
        "snapshot save": "Saves a snapshot to a file",
    },
    ".commands.snapshot_agent": {
        "snapshot agent": "Takes backups on a schedule and deletes old ones"
    },
    ".commands.tls.create": {
        "tls ca create": "Creates a CA",
        "tls cert create": "Creates a certificate for an agent or the CLI",
    },
    ".commands.tls.secure_init": {
        "secure-init": "Generates a cluster configuration with ACLs and TLS"
    },
    ".commands.topology": {
        "topology": "Shows service dependencies or node round-trip times"
    },
    ".commands.troubleshoot.ports": {
        "troubleshoot ports": "Checks which TCP ports of a host are open"
    },
    ".commands.troubleshoot.proxy": {
        "troubleshoot proxy": "Explains why a proxy cannot reach an upstream",
        "troubleshoot upstreams": "Lists the upstreams of an Envoy proxy",
    },
    ".commands.version": {"version": "Prints the version"},
    ".commands.wait": {"wait": "Waits until the agent and its cluster are ready"},
    "pyconsul_replicate.sync.cli": {"kv sync": "Makes a prefix equal to a directory"},
    "pyconsul_watch.alerts.cli": {
        "watch alerts": "Sends alerts about failing checks and outages"
    },
    "pyconsul_watch.cli": {
        "watch": "Watches for changes and prints them or runs a handler"
    },
    "pyconsul_watch.exec": {"exec": "Runs a command on nodes"},
    "pyconsul_watch.lock": {"lock": "Runs a command while holding a lock"},
}
"""The name and synopsis of each command, by the module that defines it."""
_GROUPS = {
    "acl": "Manages ACL tokens, policies, roles and auth methods",
    "acl advice": "Proposes policies from what tokens really use",
    "acl auth-method": "Manages auth methods",
    "acl binding-rule": "Manages binding rules",
    "acl policy": "Manages ACL policies",
    "acl role": "Manages ACL roles",
    "acl templated-policy": "Shows the built-in policy templates",
    "acl token": "Manages ACL tokens",
    "catalog": "Lists datacenters, nodes and services",
    "completion": "Sets up shell completion",
    "config": "Manages config entries",
    "connect": "Manages service mesh proxies, gateways and the CA",
    "connect ca": "Manages the service mesh's certificate authority (CA)",
    "intention": "Manages intentions, which authorize service connections",
    "kv": "Reads and writes the KV store",
    "migrate": "Helps with a migration from Consul",
    "operator": "Manages Raft, autopilot and network areas",
    "operator area": "Manages network areas, which federate two datacenters",
    "operator autopilot": "Manages autopilot",
    "operator raft": "Manages the Raft peers",
    "operator upgrade": "Inspects server upgrades",
    "operator usage": "Reports usage statistics",
    "override": "Drains instances, or changes their tags or weights",
    "peering": "Manages the peerings with other clusters",
    "rollout": "Shows and controls the rollouts of envconsul and templates",
    "services": "Registers, deregisters and exports services",
    "snapshot": "Saves, restores and inspects snapshots of the server state",
    "tls": "Creates CAs and TLS certificates for agents",
    "tls ca": "Creates certificate authorities (CAs)",
    "tls cert": "Creates certificates",
    "troubleshoot": "Diagnoses network and service mesh problems",
}
COMMANDS = {name: module for module, names in _MODULES.items() for name in names}
"""Maps each full command name, such as ``kv get``, to its module."""


def synopsis(name: str) -> str:
    """Return the one-line description of a command or command group."""
    return _GROUPS.get(name) or _MODULES[COMMANDS[name]][name]


def load_command(name: str) -> Command:
    """Import a command's module and return the command whose usage has ``name``."""
    usage = ["Usage:", "pyconsul", *name.split()]
    return next(
        member
        for member in vars(import_module(COMMANDS[name], __package__)).values()
        if isinstance(member, Command) and member.usage.split()[: len(usage)] == usage
    )


class Commands(click.Group):
    """The top-level command group, or the subgroup at ``path``, such as ``kv``."""

    def __init__(self, path: str = "") -> None:
        super().__init__(path or None, add_help_option=False, no_args_is_help=False)
        self.path = path

    def full_name(self, name: str) -> str:
        """Return the full name of one of this group's commands, such as ``kv get``."""
        return f"{self.path} {name}" if self.path else name

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of this group's direct commands and subgroups."""
        prefix = self.full_name("")
        names = (name[len(prefix) :] for name in COMMANDS if name.startswith(prefix))
        return sorted({name.partition(" ")[0] for name in names})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return the named command, importing it, or the subgroup with that name."""
        name = self.full_name(cmd_name)
        if name in COMMANDS:
            return load_command(name)
        return Commands(name) if name in _GROUPS else None

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Also find a command below another command, such as ``watch alerts``."""
        pair = " ".join(args[:2])
        if {self.full_name(args[0]), self.full_name(pair)} <= COMMANDS.keys():
            args = [pair, *args[2:]]
        return super().resolve_command(ctx, args)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments of a command group, and reject an unknown subcommand.

        This also handles the arguments that request help or the version.
        """
        if not ctx.resilient_parsing:
            args = self._in_group(ctx, args) if self.path else self._at_top(ctx, args)
        return super().parse_args(ctx, args)

    def _at_top(self, ctx: click.Context, args: list[str]) -> list[str]:
        while _has_command(args) and args[0] in (*HELP, "help"):
            # ``-h kv get`` and ``help kv get`` mean ``kv get -h``.
            args = [*args[1:], "-h"]
        first = args[0] if args else ""
        if first in VERSION:
            return ["version"]
        if first in self.list_commands(ctx):
            return args
        if first in HELP:
            self._exit_with(ctx, self.get_help(ctx), 0)
        if first.startswith("-") and _has_command(args):
            text = (
                "Invalid flags before the subcommand. If these flags are for\n"
                "the subcommand, please put them after the subcommand."
            )
            self._exit_with(ctx, text, 1)
        self._reject_command(ctx, first, UNKNOWN_COMMAND)

    def _in_group(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args[:1] == ["help"]:
            args = [*args[1:], "-h"]
        if args and args[0] in self.list_commands(ctx):
            return args
        end = args.index("--") if "--" in args else len(args)
        if any(word in HELP for word in args[:end]):
            self._exit_with(ctx, self.get_help(ctx), 0)
        self._reject_command(ctx, args[0] if args else "", 1)

    def _reject_command(self, ctx: click.Context, word: str, status: int) -> NoReturn:
        """Print the command list and a suggestion for an unknown ``word``; exit."""
        from .suggestions import SUGGESTIONS, UNSUPPORTED

        if feature := UNSUPPORTED.get(self.full_name(word)):
            text = f"{self.full_name(word)}: pyconsul does not support {feature}."
            self._exit_with(ctx, text, status)
        text = self.get_help(ctx)
        if word:
            known: dict[str, str] = {}
            if not self.path:
                # A bare subcommand such as "get" suggests a group that has it.
                known |= {name.split()[-1]: name for name in COMMANDS}
            for alias, command in SUGGESTIONS.items():
                group, _, name = alias.rpartition(" ")
                if group == self.path:
                    known[name] = command
            known |= {name: self.full_name(name) for name in self.list_commands(ctx)}
            text += f'\n\nThere is no command "{self.full_name(word)}"'
            text += did_you_mean(word, known)
        self._exit_with(ctx, text, status)

    def _exit_with(self, ctx: click.Context, text: str, status: int) -> NoReturn:
        print(text, file=sys.stderr if status else sys.stdout)
        ctx.exit(status)

    def get_help(self, ctx: click.Context) -> str:
        """Return the group's help text, which lists its commands."""
        if self.path:
            head = (
                f"Usage: pyconsul {self.path} <subcommand> [options] [args]\n\n"
                f"  {synopsis(self.path)}.\n"
                "  Run a subcommand with -h for its help.\n\n"
                "Subcommands:"
            )
        else:
            head = (
                "Usage: pyconsul [--version] [--help] <command> [<args>]\n\n"
                "Available commands are:"
            )
        names = self.list_commands(ctx)
        width = max(map(len, names)) + 4
        rows = (f"    {name:{width}}{synopsis(self.full_name(name))}" for name in names)
        return "\n".join([head, *rows])

    def shell_complete(
        self, ctx: click.Context, incomplete: str
    ) -> list[CompletionItem]:
        """Complete a command name without importing any command module."""
        from click.shell_completion import CompletionItem

        return [
            CompletionItem(name, help=synopsis(self.full_name(name)))
            for name in self.list_commands(ctx)
            if name.startswith(incomplete)
        ]


def _has_command(args: list[str]) -> bool:
    return any(not word.startswith("-") for word in args)


PYCONSUL = Commands()


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command in ``argv`` (without the program name); return its status."""
    escape_terminal_output()
    return run(PYCONSUL, "pyconsul", argv)


def program() -> NoReturn:
    """Run the command in ``sys.argv`` and exit. This is the console entry point."""
    exit_process(run_program(main))


if __name__ == "__main__":
    program()
