"""``pyconsul services register`` and ``services deregister``.

Files are parsed like agent configuration files (JSON or HCL). Only their ``service``
and ``services`` keys are used.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import command
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line, without_secret
from pyconsul_client.commandline import FILE, INT, PAIR, Flag, Flags
from pyconsul_support.formats.host_port import PORT_MAX, partition_host_port

if TYPE_CHECKING:
    from pyconsul.config.definitions import ServiceDefinition


_NO_FILE = (
    "Arguments must be files. To specify a service without a file, use 'register "
    "-name=NAME' or 'deregister -id=ID'."
)


@command(
    "Usage: pyconsul services register [options] [FILE...]\n\n"
    "  Registers services with the agent, either from JSON or HCL files in the\n"
    "  agent's configuration format, or from the flags.\n\n"
    "      $ pyconsul services register web.hcl\n"
    "      $ pyconsul services register -name=web -port=8080 -tag=v2",
    Flag("address", "Address of the service. The default is the node's address."),
    Flag("id", "ID of the service instance. The default is the service name."),
    Flag("kind", "Kind of service, such as connect-proxy."),
    Flag("meta", "Metadata to set on the service.", PAIR, multiple=True),
    Flag("name", "Name of the service."),
    Flag("port", "Port of the service.", INT),
    Flag("socket", "Path of the service's Unix socket.", placeholder="path"),
    Flag("tag", "Tag to add to the service.", multiple=True),
    Flag(
        "tagged-address",
        "Tagged address of the service, as NAME=ADDRESS[:PORT].",
        PAIR,
        multiple=True,
    ),
    server=True,
    namespaced=True,
    operand=FILE,
)
def _register(flags: Flags) -> int:
    given, files = bool(flags.text("name")), flags.operands
    if files and (given or flags.text("id")):
        raise CommandError("Service registration requires arguments or -id, not both.")
    if not given and not files:
        raise CommandError(
            "Service registration requires at least one argument or flags."
        )
    import msgspec

    bodies = (
        [(flags.text("name"), msgspec.json.encode(_from_flags(flags)))]
        if given
        else [
            (service.name, msgspec.json.encode(_for_api(service)))
            for service in _from_files(files)
        ]
    )
    client = AgentClient(flags)
    for name, body in bodies:
        failing = f'Error registering service "{name}"'
        client.put("/v1/agent/service/register", {}, body, failing=failing)
        line(f"Registered service: {name}")
    return 0


def _from_flags(flags: Flags) -> Record:
    """Build the registration request body from the flags."""
    body: Record = {
        "Name": flags.text("name"),
        "ID": flags.text("id"),
        "Kind": flags.text("kind"),
        "Address": flags.text("address"),
        "Port": flags.number("port"),
        "SocketPath": flags.text("socket"),
        "Tags": flags.many("tag"),
        "Meta": flags.mapping("meta"),
        "TaggedAddresses": {
            name: _tagged_address(name, address)
            for name, address in flags.mapping("tagged-address").items()
        },
    }
    return {name: value for name, value in body.items() if value}


def _tagged_address(name: str, text: str) -> Record:
    """Parse ``ADDRESS[:PORT]``; an IPv6 address with a port must be in brackets."""
    try:
        address, port = partition_host_port(text)
    except ValueError as error:
        raise CommandError(f'Error! Tagged address "{name}": {error}') from None
    if port is None:
        return {"Address": address, "Port": 0}
    if not port.isdecimal() or int(port) > PORT_MAX:
        raise CommandError(f'Error! Invalid port "{port}" of tagged address "{name}"')
    return {"Address": address, "Port": int(port)}


def _from_files(files: list[str]) -> list[ServiceDefinition]:
    from pyconsul.config.definitions import raise_config_errors, service_from_config
    from pyconsul.config.sources import read_sources
    from pyconsul.types.errors import ConsulError

    services: list[ServiceDefinition] = []
    problems: list[str] = []
    try:
        for source in read_sources(files, "", _warn):
            single = source.get("service")
            listed: object = source.get("services") or []
            services += [
                service_from_config(raw, problems)
                for raw in (single, *cast("list[Record]", listed))
                if raw is not None
            ]
        raise_config_errors(problems)
    except ConsulError as error:
        absent = "Open failed" in str(error)
        raise CommandError(f"Error: {error}", _NO_FILE * absent) from None
    return services


def _for_api(service: ServiceDefinition) -> ServiceDefinition:
    """Return a copy of a service definition in the form that the HTTP API expects.

    Each check's ID is moved from ``ID`` to ``CheckID``.
    """
    from msgspec.structs import replace

    checks, connect = service.checks, service.connect
    if checks is not None:
        checks = [replace(check, id="", check_id=check.key) for check in checks]
    if connect is not None and connect.sidecar_service is not None:
        sidecar = _for_api(connect.sidecar_service)
        connect = replace(connect, sidecar_service=sidecar)
    return replace(service, checks=checks, connect=connect)


def _warn(text: str) -> None:
    import sys

    sys.stderr.write(text + "\n")


@command(
    "Usage: pyconsul services deregister [options] [FILE...]\n\n"
    "  Deregisters the services defined in the files, or the service given by -id.\n"
    "  If the agent lacks one of them, the exit status is 1.",
    Flag("id", "ID of the service."),
    server=True,
    namespaced=True,
    operand=FILE,
)
def _deregister(flags: Flags) -> int:
    identity, files = flags.text("id"), flags.operands
    if files and identity:
        raise CommandError(
            "Service deregistration requires arguments or -id, not both."
        )
    if not files and not identity:
        raise CommandError(
            "Service deregistration requires at least one argument or -id."
        )
    services = (
        [(identity, "")]
        if identity
        else [(one.id or one.name, one.name) for one in _from_files(files)]
    )
    client, status = AgentClient(flags), 0
    for service_id, name in services:
        path = f"/v1/agent/service/deregister/{service_id}"
        try:
            client.put(path, {}, failing=f'Error deregistering service "{name}"')
        except CommandError as error:
            message = without_secret(error.message, identity)
            if error.status != 404:
                raise CommandError(message, error.advice) from None
            # The files' other services must not stay registered.
            CommandError(message, "Call the agent of the instance's node.").show()
            status = 1
        else:
            line(f"Deregistered service: {service_id}")
    return status
