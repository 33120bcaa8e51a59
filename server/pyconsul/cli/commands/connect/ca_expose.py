"""``pyconsul connect expose`` (ingress gateways) and ``connect ca`` (the mesh CA)."""

from __future__ import annotations

import json
from typing import cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import command
from pyconsul.cli.errors import CommandError
from pyconsul.cli.input_files import read_text
from pyconsul.cli.output import line
from pyconsul_client.commandline import BOOL, FILE, SERVICE, UINT, Flag, Flags, words

_INTENTION = "/v1/connect/intentions/exact"
_CA = "/v1/connect/ca/configuration"

# -- expose


@command(
    "Usage: pyconsul connect expose [options]\n\n"
    "  Exposes a service through an ingress gateway. It adds the service to the\n"
    "  gateway's listener on a port and creates an intention that allows the\n"
    "  traffic.\n\n"
    "      $ pyconsul connect expose -ingress-gateway=edge -service=web -port=8080",
    Flag("host", "Host name that the gateway routes to the service.", multiple=True),
    Flag("ingress-gateway", "Service name of the ingress gateway.", SERVICE),
    Flag("port", "Port that the gateway listens on.", UINT),
    Flag(
        "protocol",
        "Protocol of the service: tcp, http, http2 or grpc.",
        words("tcp", "http", "http2", "grpc"),
        default="tcp",
    ),
    Flag("service", "Name of the service to expose.", SERVICE),
    server=True,
    namespaced=True,
)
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
    """Add a service to a listener in an ingress gateway's config entry.

    The entry is written with check-and-set. Raises ``CommandError`` if another client
    changed the entry in the meantime.
    """
    failing = "Error fetching existing ingress gateway configuration"
    path = f"/v1/config/ingress-gateway/{gateway}"
    response = client.get(path, failing=failing, absent_ok=True)
    entry: Record = {"Kind": "ingress-gateway", "Name": gateway}
    if response.status == 200:
        entry = response.record() or entry
    index = entry.get("ModifyIndex", 0)
    entry["Listeners"] = _with_service(entry, service, flags)
    failing = "Error writing ingress config entry"
    query = {"cas": str(index)}
    body = json.dumps(entry).encode()
    if client.put("/v1/config", query, body, failing=failing).body.strip() != b"true":
        raise CommandError(f"{failing}: the entry was modified concurrently; try again")
    line(f'Successfully updated config entry for ingress service "{gateway}"')


def _with_service(entry: Record, service: str, flags: Flags) -> list[Record]:
    port, protocol = flags.number("port"), flags.text("protocol").lower()
    listeners = cast("list[Record]", entry.get("Listeners") or [])
    same_port = [existing for existing in listeners if existing.get("Port") == port]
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
    known = next(
        (existing for existing in services if existing.get("Name") == service), None
    )
    if known is None:
        services.append(known := {"Name": service})
    else:
        line(
            f'Updating service definition for "{service}" on listener with port {port}'
        )
    known["Hosts"] = flags.many("host") or None
    return listeners


def _allow(client: AgentClient, gateway: str, service: str) -> None:
    """Allow connections from the gateway to the service by writing an intention.

    An existing intention between them is left unchanged unless its action is ``deny``.
    """
    names = {"source": gateway, "destination": service}
    failing = "Error querying for intention"
    response = client.get(_INTENTION, names, failing=failing, absent_ok=True)
    intention: Record = (response.record() if response.status == 200 else None) or {}
    if intention and intention.get("Action") != "deny":
        line(f'Intention already exists for "{gateway}" -> "{service}"')
        return
    body: Record = {**intention, "Action": "allow"}
    failing = "Error upserting intention"
    client.put(_INTENTION, names, json.dumps(body).encode(), failing=failing)
    line(f'Successfully set up intention for "{gateway}" -> "{service}"')


# -- CA configuration


@command(
    "Usage: pyconsul connect ca get-config [options]\n\n"
    "  Prints the service mesh's CA configuration as JSON.",
    server=True,
)
def _get_config(flags: Flags) -> int:
    failing = "Error querying CA configuration"
    config = AgentClient(flags).get(_CA, failing=failing).record()
    line(json.dumps(config, indent="\t", ensure_ascii=False))
    return 0


@command(
    "Usage: pyconsul connect ca set-config [options] -config-file FILE\n\n"
    "  Replaces the service mesh's CA configuration. Changing the key rotates the\n"
    "  root certificate; proxies switch to the new root without dropping\n"
    "  connections.\n\n"
    "      $ pyconsul connect ca set-config -config-file=ca.json",
    Flag(
        "config-file",
        "JSON file with the configuration, in the format that get-config prints.",
        FILE,
    ),
    Flag(
        "force-without-cross-signing",
        "Rotate the root even if the old CA cannot cross-sign the new root.",
        BOOL,
    ),
    server=True,
)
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
        raise CommandError("Error parsing config file: it must be a JSON object")
    if flags.switch("force-without-cross-signing"):
        config["ForceWithoutCrossSigning"] = True
    body = json.dumps(config).encode()
    failing = "Error setting CA configuration"
    AgentClient(flags).put(_CA, {}, body, failing=failing)
    line("Configuration updated!")
    return 0
