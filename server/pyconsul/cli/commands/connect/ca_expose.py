"""``pyconsul connect expose`` and ``connect ca``: gateways and the authority."""

from __future__ import annotations

import json
import sys
from typing import cast

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import Command
from pyconsul.cli.errors import CommandError
from pyconsul.cli.input_files import read_text
from pyconsul.cli.output import line
from pyconsul_client.commandline import BOOL, FILE, SERVICE, UINT, Flag, words

TYPE_CHECKING = False
if TYPE_CHECKING:
    from pyconsul.cli.agent_client import Record
    from pyconsul_client.commandline import Flags

_INTENTION = "/v1/connect/intentions/exact"
_CA = "/v1/connect/ca/configuration"

# -- expose


def _expose(flags: Flags) -> int:
    gateway, service = flags.text("ingress-gateway"), flags.text("service")
    if not service:
        raise CommandError("A service name must be given via the -service flag.")
    if not gateway:
        raise CommandError(
            "An ingress gateway service must be given via the -ingress-gateway flag."
        )
    if not flags.number("port"):
        raise CommandError("A port must be provided via the -port flag.")
    client = AgentClient(flags)
    _listen(client, gateway, service, flags)
    _allow(client, gateway, service)
    return 0


def _listen(client: AgentClient, gateway: str, service: str, flags: Flags) -> None:
    """Have the gateway listen for the service; nobody else's change gets lost."""
    failing = "Error fetching existing ingress gateway configuration"
    path = f"/v1/config/ingress-gateway/{gateway}"
    answer = client.get(path, failing=failing, absent_ok=True)
    entry: Record = {"Kind": "ingress-gateway", "Name": gateway}
    if answer.status == 200:
        entry = answer.record() or entry
    index = entry.get("ModifyIndex", 0)
    entry["Listeners"] = _with_service(entry, service, flags)
    failing = "Error writing ingress config entry"
    query = {"cas": str(index)}
    body = json.dumps(entry).encode()
    if client.put("/v1/config", query, body, failing=failing).body.strip() != b"true":
        raise CommandError(f"{failing}: somebody else has just changed it; try again")
    line(f'Successfully updated config entry for ingress service "{gateway}"')


def _with_service(entry: Record, service: str, flags: Flags) -> list[Record]:
    port, protocol = flags.number("port"), flags.text("protocol").lower()
    listeners = cast("list[Record]", entry.get("Listeners") or [])
    same_port = [one for one in listeners if one.get("Port") == port]
    new: Record = {"Port": port, "Protocol": protocol, "Services": []}
    listener = same_port[0] if same_port else new
    if not same_port:
        listeners.append(new)
    elif listener.get("Protocol") != protocol:
        raise CommandError(
            f"Listener on port {port} already configured with conflicting protocol"
            f' "{listener.get("Protocol")}"'
        )
    services = cast("list[Record]", listener["Services"])
    known = next((one for one in services if one.get("Name") == service), None)
    if known is None:
        services.append(known := {"Name": service})
    else:
        line(
            f'Updating service definition for "{service}" on listener with port {port}'
        )
    known["Hosts"] = flags.many("host") or None
    return listeners


def _allow(client: AgentClient, gateway: str, service: str) -> None:
    """Let the gateway connect to the service, unless it may already."""
    names = {"source": gateway, "destination": service}
    failing = "Error querying for intention"
    answer = client.get(_INTENTION, names, failing=failing, absent_ok=True)
    found: Record = (answer.record() if answer.status == 200 else None) or {}
    if found and found.get("Action") != "deny":
        line(f'Intention already exists for "{gateway}" -> "{service}"')
        return
    body: Record = {**found, "Action": "allow"}
    failing = "Error upserting intention"
    client.put(_INTENTION, names, json.dumps(body).encode(), failing=failing)
    line(f'Successfully set up intention for "{gateway}" -> "{service}"')


# -- the authority


def _get_config(flags: Flags) -> int:
    failing = "Error querying CA configuration"
    config = AgentClient(flags).get(_CA, failing=failing).record()
    line(json.dumps(config, indent="\t", ensure_ascii=False))
    return 0


def _set_config(flags: Flags) -> int:
    path = flags.text("config-file")
    if not path:
        raise CommandError("The -config-file flag is required")
    from pyconsul.config.json_text import JsonTextError, loads

    try:
        config: object = loads(read_text(path, "Error reading config file: "))
    except JsonTextError as error:
        raise CommandError(f"Error parsing config file: {error}") from None
    if not isinstance(config, dict):
        raise CommandError("Error parsing config file: it has to be a JSON object")
    if flags.switch("force-without-cross-signing"):
        config["ForceWithoutCrossSigning"] = True
    body = json.dumps(config).encode()
    failing = "Error setting CA configuration"
    AgentClient(flags).put(_CA, {}, body, failing=failing)
    line("Configuration updated!")
    _warn(cast("Record", config))
    return 0


def _warn(config: Record) -> None:
    """Tell of names that are accepted, as Consul does, and count for nothing."""
    settings = config.get("Config")
    if isinstance(settings, dict):
        from pyconsul.mesh.settings import unknown

        for text in unknown(cast("Record", settings)):
            sys.stderr.write(f"Warning: {text}\n")


EXPOSE = Command(
    "Usage: pyconsul connect expose [options]\n\n"
    "  Makes a service reachable through an ingress gateway: adds it to the gateway's\n"
    "  listener of a port, and allows the gateway to connect to it.\n\n"
    "      $ pyconsul connect expose -ingress-gateway=edge -service=web -port=8080",
    _expose,
    (
        Flag(
            "host", "Host name of requests for the service; repeatable.", multiple=True
        ),
        Flag("ingress-gateway", "Name of the gateway's service.", SERVICE),
        Flag("port", "Port that the gateway listens on.", UINT),
        Flag(
            "protocol",
            "What the service speaks.",
            words("tcp", "http", "http2", "grpc"),
            default="tcp",
        ),
        Flag("service", "Name of the service.", SERVICE),
    ),
    server=True,
    namespaced=True,
)
CA_GET_CONFIG = Command(
    "Usage: pyconsul connect ca get-config [options]\n\n"
    "  Prints the settings of the mesh's certificate authority as JSON.",
    _get_config,
    server=True,
)
CA_SET_CONFIG = Command(
    "Usage: pyconsul connect ca set-config [options] -config-file FILE\n\n"
    "  Replaces the settings of the mesh's certificate authority. Another key makes\n"
    "  another root, which all proxies take without a lost connection.\n\n"
    "      $ pyconsul connect ca set-config -config-file=ca.json",
    _set_config,
    (
        Flag("config-file", "File with the settings, as get-config prints them.", FILE),
        Flag(
            "force-without-cross-signing",
            "Change the root even if the old one cannot vouch for the new one.",
            BOOL,
        ),
    ),
    server=True,
)
