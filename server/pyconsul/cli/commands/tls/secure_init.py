"""``pyconsul secure-init``: set up a cluster with ACLs, TLS and gossip encryption."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pyconsul.cli.base import command
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line
from pyconsul_client.commandline import BOOL, INT, Flag, Flags

if TYPE_CHECKING:
    from .secure_init_directory import Directory
    from .secure_init_steps import Steps


@command(
    "Usage: pyconsul secure-init [options] ADDRESS...\n\n"
    "  Generates the configuration for a secure cluster. Agents authenticate with\n"
    "  mTLS, gossip is encrypted, and ACLs deny requests without a token. Each\n"
    "  server gets its own directory, and all client agents share one.\n\n"
    "      $ pyconsul secure-init 10.0.0.1 10.0.0.2 10.0.0.3\n\n"
    "  Run it again to add, replace or remove servers, or to add a datacenter. It\n"
    "  keeps your edits to the files.\n\n"
    "      $ pyconsul secure-init -dir=dc1 -remove=10.0.0.1 10.0.0.4\n"
    "      $ pyconsul secure-init -dir=dc1 -datacenter=dc2 10.1.0.1\n\n"
    "  To try a cluster on one Linux machine, use the addresses\n"
    "  127.0.0.1 127.0.0.2 127.0.0.3.",
    Flag(
        "area",
        "Connect the new secondary datacenter to the primary through a network area "
        "instead of the WAN pool.",
        BOOL,
    ),
    Flag(
        "datacenter",
        "Name of the datacenter. For an existing -dir, omit it to change the primary "
        "datacenter, or use a new name to add a secondary datacenter.",
        default="dc1",
    ),
    Flag("days", "Validity of the agent and CLI certificates, in days.", INT, 365),
    Flag(
        "dir",
        "Directory for the cluster's files. The default is the datacenter name.",
        default="-datacenter",
    ),
    Flag("domain", "DNS domain, for a new cluster.", default="consul"),
    Flag(
        "grpc-tls",
        "Open the gRPC TLS port (8503) on all servers, which cluster peers connect to. "
        "It also applies to an existing cluster.",
        BOOL,
    ),
    Flag(
        "remove",
        "Address of a server to remove. To replace it, also pass the new address.",
        multiple=True,
    ),
    Flag("renew", "Issue new certificates for all machines.", BOOL),
    client=False,
)
def _run(flags: Flags) -> int:
    from .secure_init_directory import Directory
    from .secure_init_files import KEEP, SETTINGS, Cluster
    from .secure_init_steps import Steps

    if not (path := flags.text("dir")):
        raise CommandError("-dir is empty; pass a directory, or omit the flag")
    directory = Directory(flags.text("datacenter") if path == "-datacenter" else path)
    if flags.number("days") <= 0:
        raise CommandError("-days must be positive")
    addresses = list(dict.fromkeys(flags.operands))
    try:
        if stored := directory.read(f"{KEEP}/{SETTINGS}"):
            steps = Steps(directory, Cluster.load(stored), flags.number("days"))
            _update(steps, flags, addresses)
        else:
            steps = _create(directory, flags, addresses)
    except ValueError as error:
        raise CommandError(str(error)) from None
    # This file is written last, so that an interrupted update can be repeated.
    directory.replace(KEEP, {SETTINGS: steps.primary.dump()})
    directory.write()
    for message in directory.messages:
        line(message)
    return 0


def _create(directory: Directory, flags: Flags, addresses: list[str]) -> Steps:
    from .secure_init_files import Cluster
    from .secure_init_steps import Steps

    if flags.switch("renew") or flags.many("remove"):
        action = "renew certificates" if flags.switch("renew") else "remove servers"
        raise ValueError(
            f"Cannot {action}: {directory.path} does not contain a cluster"
        )
    if flags.switch("area"):
        raise ValueError(
            f"-area adds a datacenter, but {directory.path} does not contain a "
            "cluster. Pass the primary datacenter's directory as -dir."
        )
    if not addresses:
        raise ValueError(
            "Specify the server addresses, for example: pyconsul secure-init "
            "10.0.0.1 10.0.0.2 10.0.0.3"
        )
    cluster = Cluster(
        datacenter=flags.text("datacenter"),
        domain=flags.text("domain"),
        founders=list(addresses),
        servers=addresses,
        signs_clients=True,
        grpc_tls=flags.switch("grpc-tls"),
    )
    steps = Steps(directory, cluster, flags.number("days"))
    steps.create_cluster()
    return steps


def _update(steps: Steps, flags: Flags, addresses: list[str]) -> None:
    from .secure_init_files import check_host

    primary, path = steps.primary, steps.directory.path
    if "domain" in flags.given and flags.text("domain") != primary.domain:
        raise ValueError(f"-domain cannot be changed: {path} uses {primary.domain}")
    # Without -dir, the flag only names the directory.
    selects = {"datacenter", "dir"} <= flags.given
    name = flags.text("datacenter") if selects else primary.datacenter
    removed = list(dict.fromkeys(flags.many("remove")))
    homes = {one: dc.datacenter for dc in primary.datacenters() for one in dc.servers}
    for address in (*addresses, *removed):
        check_host(address)
        if (home := homes.get(address, name)) != name:
            raise ValueError(f"{address} is a server of -datacenter={home}, not {name}")
        if address in removed and address not in homes:
            raise ValueError(f"-remove={address}: the servers are {', '.join(homes)}")
        if address in removed and address in addresses:
            raise ValueError(
                f"Cannot both add and remove {address}. A new machine with the same "
                "address uses the existing directory."
            )
    added = [address for address in addresses if address not in homes]
    if name not in homes.values() and not added:
        raise ValueError(f"{path} has no datacenter {name}: specify its servers")
    if flags.switch("area") and name in homes.values() and name not in primary.areas:
        raise ValueError(f"-area applies only to a new datacenter, and {name} exists")
    opens_grpc = flags.switch("grpc-tls") and not primary.grpc_tls
    if not (added or removed or opens_grpc or flags.switch("renew")):
        raise ValueError(
            f"{path} already contains this cluster: specify additional servers to "
            "add them, or use -renew to renew the certificates."
        )
    if opens_grpc:
        steps.open_grpc_port()
    if flags.switch("renew"):
        steps.renew()
    cluster = next((dc for dc in primary.datacenters() if dc.datacenter == name), None)
    if cluster is None:
        steps.add_datacenter(name, added, area=flags.switch("area"))
    elif added or removed:
        steps.change_servers(cluster, added, removed)
    steps.repair()
