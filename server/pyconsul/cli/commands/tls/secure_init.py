"""``pyconsul secure-init``: a cluster with every door locked, in one command."""

from __future__ import annotations

import os

from pyconsul.cli.base import Command
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line
from pyconsul_client.commandline import BOOL, INT, Flag

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from pyconsul_client.commandline import Flags

    from .certificates import Authority
    from .secure_init_files import Cluster

KEEP = "keep"
_CLIENT = "client"
_CA_KEY = "tls/ca-key.pem"
_CA_DAYS = 3650
_MAX_FILE = 1 << 20

_FLAGS = (
    Flag("datacenter", "Name of a new datacenter.", default="dc1"),
    Flag("days", "How many days the certificates are valid.", INT, 365),
    Flag("dir", "Folder of the cluster's files.", default="-datacenter"),
    Flag("domain", "DNS domain of a new cluster.", default="consul"),
    Flag("renew", "Make new certificates for all machines.", BOOL),
)


def _run(flags: Flags) -> int:
    folder = flags.text("dir")
    if folder == "-datacenter":
        folder = flags.text("datacenter")
    days = flags.number("days")
    if days <= 0:
        raise CommandError("-days must be positive")
    is_new = not os.path.lexists(os.path.join(folder, KEEP))
    addresses = list(dict.fromkeys(flags.operands))
    if is_new and flags.switch("renew"):
        raise CommandError(f"{folder} has no cluster whose certificates could be new")
    if is_new and not addresses:
        raise CommandError(
            "Name the servers by their addresses: pyconsul secure-init 10.0.0.1 "
            "10.0.0.2 10.0.0.3"
        )
    try:
        if is_new:
            _begin(folder, flags, addresses, days)
        else:
            _continue(folder, addresses, days, renew=flags.switch("renew"))
    except ValueError as error:
        raise CommandError(str(error)) from None
    return 0


def _begin(folder: str, flags: Flags, addresses: list[str], days: int) -> None:
    from .certificates import make_authority, read_authority
    from .secure_init_files import (
        CA,
        SETTINGS,
        Cluster,
        certificate,
        client_config,
        client_tokens,
        environment,
    )

    cluster = Cluster(
        datacenter=flags.text("datacenter"),
        domain=flags.text("domain"),
        founders=addresses,
        servers=addresses,
        signs_clients=True,
    )
    pair = make_authority(cluster.domain, _CA_DAYS)
    authority = read_authority(pair.certificate, pair.key)
    _write_servers(folder, cluster, authority, pair.certificate, addresses, days)
    _write(
        os.path.join(folder, _CLIENT),
        {
            "pyconsul.hcl": client_config(cluster),
            "tokens.hcl": client_tokens(cluster),
            CA: pair.certificate,
        },
    )
    keep = os.path.abspath(os.path.join(folder, KEEP))
    # Last, as it is what tells that a cluster is here.
    _write(
        keep,
        {
            CA: pair.certificate,
            _CA_KEY: pair.key,
            **certificate(cluster, authority, "cli", days),
            "management.token": cluster.management.encode() + b"\n",
            "env.sh": environment(cluster, keep),
            SETTINGS: cluster.dump(),
        },
    )
    _tell_new(folder, cluster)


def _continue(folder: str, addresses: list[str], days: int, *, renew: bool) -> None:
    """Add servers to a cluster, or make new certificates for all."""
    from .certificates import read_authority
    from .secure_init_files import (
        CA,
        SETTINGS,
        Cluster,
        certificate,
        client_config,
        client_tokens,
        environment,
        server_folder,
    )

    keep = os.path.abspath(os.path.join(folder, KEEP))
    cluster = Cluster.load(_read(keep, SETTINGS))
    ca = _read(keep, CA)
    authority = read_authority(ca, _read(keep, _CA_KEY))
    added = [one for one in addresses if one not in cluster.servers]
    if not added and not renew:
        raise CommandError(
            f"{folder} has this cluster already: name further servers to add them, "
            "or give -renew for new certificates."
        )
    old = list(cluster.servers)
    if renew:
        for one in old:
            made = certificate(cluster, authority, "server", days, one)
            _write(os.path.join(folder, server_folder(one)), made)
        kinds = {KEEP: "cli"} | ({} if cluster.signs_clients else {_CLIENT: "client"})
        for name, kind in kinds.items():
            made = certificate(cluster, authority, kind, days)
            _write(os.path.join(folder, name), made)
        line(f"All certificates in {folder} are new, for {days} days.")
        if cluster.signs_clients:
            line("Copy each server's folder to it again: it takes them as they are.")
            line("Client agents renew theirs by themselves.")
        else:
            line(
                "Copy each folder to its machines again: agents take them as they are."
            )
    if added:
        cluster = Cluster.load(cluster.dump())
        cluster.servers += added
        cluster.__post_init__()
        _write_servers(folder, cluster, authority, ca, added, days)
        files = {
            "pyconsul.hcl": client_config(cluster),
            "tokens.hcl": client_tokens(cluster),
        }
        _write(os.path.join(folder, _CLIENT), files)
        line(f"Added to {folder}, for servers that join the others by themselves:")
        _tell_copying(folder, cluster, added)
    _write(keep, {"env.sh": environment(cluster, keep), SETTINGS: cluster.dump()})


def _write_servers(
    folder: str,
    cluster: Cluster,
    authority: Authority,
    ca: bytes,
    addresses: Sequence[str],
    days: int,
) -> None:
    from .secure_init_files import CA, certificate, server_config, server_folder

    for one in addresses:
        files = {"pyconsul.hcl": server_config(cluster, one), CA: ca}
        files |= certificate(cluster, authority, "server", days, one)
        _write(os.path.join(folder, server_folder(one)), files)


def _tell_new(folder: str, cluster: Cluster) -> None:
    line(f"Wrote {folder}: a folder for each server, and")
    line(f"  {folder}/{_CLIENT}  for every other machine")
    line(f"  {folder}/{KEEP}    for you alone: the authority's key, the first token")
    line("")
    line("Left to do:")
    _tell_copying(folder, cluster, cluster.servers)
    line("")
    line("Then, from here, with every right:")
    line(f"  . {folder}/{KEEP}/env.sh")
    line("  pyconsul members")
    if not cluster.tried_out:
        line("")
        line(
            "Open between the machines: 8300/tcp, 8301/tcp and udp; to servers from "
            "here: 8501/tcp."
        )
    line(f"Add a server later, from this folder: pyconsul secure-init -dir={folder} IP")


def _tell_copying(folder: str, cluster: Cluster, addresses: Sequence[str]) -> None:
    from .secure_init_files import server_folder

    for one in addresses:
        name = f"{folder}/{server_folder(one)}"
        if cluster.tried_out:
            line(f"  pyconsul agent -config-dir={name} -data-dir={name}/data &")
        else:
            host = f"[{one}]" if ":" in one else one
            line(f"  scp -r {name}/. root@{host}:/etc/pyconsul/")
    if not cluster.tried_out:
        line("  and on each machine:")
        line("  chown -R pyconsul: /etc/pyconsul && systemctl restart pyconsul")


def _read(folder: str, name: str) -> bytes:
    with open(os.path.join(folder, name), "rb") as file:
        return file.read(_MAX_FILE)


def _write(folder: str, files: Mapping[str, bytes]) -> None:
    """Write files that only their owner can read, in a folder likewise."""
    from pyconsul_client.system.atomic_files import replace_file

    for name, data in files.items():
        path = os.path.join(folder, name)
        inner = os.path.dirname(path)
        # Those between would be open to others.
        for one in (os.path.dirname(folder), folder, inner):
            os.makedirs(one or ".", mode=0o700, exist_ok=True)
        replace_file(path, data, mode=0o600)


SECURE_INIT = Command(
    "Usage: pyconsul secure-init [options] ADDRESS...\n\n"
    "  Writes the configuration of a cluster in which every door is locked: agents\n"
    "  prove who they are by certificates, gossip is encrypted, and who has no token\n"
    "  may do nothing. Each server gets a folder, all other machines share one.\n\n"
    "      $ pyconsul secure-init 10.0.0.1 10.0.0.2 10.0.0.3\n\n"
    "  Run again, it adds servers to the cluster. With 127.0.0.1 127.0.0.2 127.0.0.3\n"
    "  all of it can be tried on one Linux machine.",
    _run,
    _FLAGS,
    client=False,
)
