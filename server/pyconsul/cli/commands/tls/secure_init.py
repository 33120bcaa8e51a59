"""``pyconsul secure-init``: set up a cluster with ACLs, TLS and gossip encryption."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from pyconsul.cli.base import command
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line
from pyconsul_client.commandline import BOOL, INT, Flag, Flags
from pyconsul_support.platform.permissions import make_directories

from .secure_init_edits import with_join_addresses, without_bootstrap

if TYPE_CHECKING:
    from .certificates import CertificateAuthority
    from .secure_init_files import Cluster

KEEP = "keep"
_CLIENT = "client"
_CONFIG = "pyconsul.hcl"
_CA_KEY = "tls/ca-key.pem"
_CA_DAYS = 3650
_MAX_FILE = 1 << 20


@command(
    "Usage: pyconsul secure-init [options] ADDRESS...\n\n"
    "  Generates the configuration for a secure cluster. Agents authenticate with\n"
    "  mTLS, gossip is encrypted, and ACLs deny requests without a token. Each\n"
    "  server gets its own directory, and all client agents share one.\n\n"
    "      $ pyconsul secure-init 10.0.0.1 10.0.0.2 10.0.0.3\n\n"
    "  Run it again to add servers. To try a cluster on one Linux machine, use the\n"
    "  addresses 127.0.0.1 127.0.0.2 127.0.0.3.",
    Flag("datacenter", "Name of the datacenter, for a new cluster.", default="dc1"),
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
    Flag("renew", "Issue new certificates for all machines.", BOOL),
    client=False,
)
def _run(flags: Flags) -> int:
    directory = flags.text("dir")
    if directory == "-datacenter":
        directory = flags.text("datacenter")
    days = flags.number("days")
    if days <= 0:
        raise CommandError("-days must be positive")
    is_new = not os.path.lexists(os.path.join(directory, KEEP))
    addresses = list(dict.fromkeys(flags.operands))
    if is_new and flags.switch("renew"):
        raise CommandError(
            f"Cannot renew certificates: {directory} does not contain a cluster"
        )
    if is_new and not addresses:
        raise CommandError(
            "Specify the server addresses, for example: pyconsul secure-init "
            "10.0.0.1 10.0.0.2 10.0.0.3"
        )
    try:
        if is_new:
            _create_cluster(directory, flags, addresses, days)
        else:
            _update_cluster(directory, flags, addresses, days)
    except ValueError as error:
        raise CommandError(str(error)) from None
    return 0


def _create_cluster(
    directory: str, flags: Flags, addresses: list[str], days: int
) -> None:
    from .certificates import create_ca, load_ca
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
        grpc_tls=flags.switch("grpc-tls"),
    )
    pair = create_ca(cluster.domain, _CA_DAYS)
    authority = load_ca(pair.certificate, pair.key)
    _write_servers(directory, cluster, authority, pair.certificate, addresses, days)
    _write(
        os.path.join(directory, _CLIENT),
        {
            _CONFIG: client_config(cluster),
            "tokens.hcl": client_tokens(cluster),
            CA: pair.certificate,
        },
    )
    keep = os.path.abspath(os.path.join(directory, KEEP))
    # Write this directory last, because its presence marks a complete cluster.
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
    _print_next_steps(directory, cluster)


def _update_cluster(
    directory: str, flags: Flags, addresses: list[str], days: int
) -> None:
    """Update the files that ``secure-init`` previously generated in ``directory``.

    This adds servers, renews all certificates or opens the gRPC TLS port.
    """
    from .certificates import load_ca
    from .secure_init_files import (
        CA,
        SETTINGS,
        Cluster,
        certificate,
        environment,
        grpc_config,
        server_directory,
    )

    keep = os.path.abspath(os.path.join(directory, KEEP))
    cluster = Cluster.load(_read(keep, SETTINGS))
    ca = _read(keep, CA)
    authority = load_ca(ca, _read(keep, _CA_KEY))
    added = [address for address in addresses if address not in cluster.servers]
    renew = flags.switch("renew")
    opens_grpc = flags.switch("grpc-tls") and not cluster.grpc_tls
    if not (added or renew or opens_grpc):
        raise CommandError(
            f"{directory} already contains this cluster: specify additional servers to "
            "add them, or use -renew to renew the certificates."
        )
    old = list(cluster.servers)
    if opens_grpc:
        cluster.grpc_tls = True
        for entry in old:
            files = grpc_config(cluster, entry)
            _write(os.path.join(directory, server_directory(entry)), files)
        line(
            f"Added grpc.hcl to each server's directory in {directory}. Copy it to "
            "that server, and restart the servers one at a time."
        )
        _print_grpc_port(cluster)
    if renew:
        for entry in old:
            issued = certificate(cluster, authority, "server", days, entry)
            _write(os.path.join(directory, server_directory(entry)), issued)
        kinds = {KEEP: "cli"} | ({} if cluster.signs_clients else {_CLIENT: "client"})
        for name, kind in kinds.items():
            issued = certificate(cluster, authority, kind, days)
            _write(os.path.join(directory, name), issued)
        line(
            f"Renewed all certificates in {directory}; they are valid for {days} days."
        )
        if cluster.signs_clients:
            line(
                "Copy each server's directory to that server again. Servers reload "
                "the certificates automatically."
            )
            line("Client agents renew their certificates automatically.")
        else:
            line(
                "Copy each directory to its machines again. Agents reload the "
                "certificates automatically."
            )
    if added:
        cluster = Cluster.load(cluster.dump())
        cluster.servers += added
        cluster.__post_init__()
        _write_servers(directory, cluster, authority, ca, added, days)
        line(
            f"Added servers to {directory}. To install them (they join the cluster "
            "automatically):"
        )
        _print_install_steps(directory, cluster, added)
        for name in (_CLIENT, *map(server_directory, old)):
            _add_join_addresses(os.path.join(directory, name), added)
    if len(cluster.founders) == 1 < len(cluster.servers):
        _stop_bootstrapping(directory, cluster)
    # The script has absolute paths, so it is replaced if the directory has moved.
    if os.fsencode(os.path.join(keep, CA)) not in _read_if_present(keep, "env.sh"):
        _write(keep, {"env.sh": environment(cluster, keep)})
        line(f"Wrote {directory}/{KEEP}/env.sh again, with the current paths.")
    _write(keep, {SETTINGS: cluster.dump()})


def _add_join_addresses(folder: str, addresses: Sequence[str]) -> None:
    before = _read_if_present(folder, _CONFIG)
    if (after := with_join_addresses(before, addresses)) is None:
        line(
            f"Found no retry_join in {folder}/{_CONFIG}. Add {', '.join(addresses)} "
            "to the join addresses of the agents that use it."
        )
    elif after != before:
        _write(folder, {_CONFIG: after})
        line(f"Updated retry_join in {folder}/{_CONFIG}. Copy it to its machines.")


def _stop_bootstrapping(directory: str, cluster: Cluster) -> None:
    """Make the first server of a grown cluster join the others if it loses its data."""
    from .secure_init_files import server_directory

    first = cluster.founders[0]
    folder = os.path.join(directory, server_directory(first))
    before = _read_if_present(folder, _CONFIG)
    if not before:
        line(f"Make sure that the server {first} no longer has bootstrap_expect = 1.")
    elif (after := without_bootstrap(before)) != before:
        after = with_join_addresses(after, cluster.servers) or after
        _write(folder, {_CONFIG: after})
        line(
            f"Removed bootstrap_expect = 1 from {folder}/{_CONFIG}. Copy the file to "
            f"{first}, and restart that server after the others have joined. With the "
            "old file, it starts a second cluster if it loses its data."
        )
        line(f"If {first} has never run, start it once with -bootstrap-expect=1.")


def _write_servers(
    directory: str,
    cluster: Cluster,
    authority: CertificateAuthority,
    ca: bytes,
    addresses: Sequence[str],
    days: int,
) -> None:
    from .secure_init_files import (
        CA,
        certificate,
        grpc_config,
        server_config,
        server_directory,
    )

    for address in addresses:
        files = {_CONFIG: server_config(cluster, address), CA: ca}
        files |= certificate(cluster, authority, "server", days, address)
        files |= grpc_config(cluster, address)
        _write(os.path.join(directory, server_directory(address)), files)


def _print_next_steps(directory: str, cluster: Cluster) -> None:
    line(f"Wrote {directory}, which contains a directory for each server, and:")
    line(f"  {directory}/{_CLIENT}  for all client agents")
    line(f"  {directory}/{KEEP}    keep private: the CA key and the management token")
    line("")
    line("Next steps:")
    _print_install_steps(directory, cluster, cluster.servers)
    line("")
    line("Then load the admin credentials into this shell:")
    line(f"  . {directory}/{KEEP}/env.sh")
    line("  pyconsul members")
    line("")
    line("To use the web UI, add ui_config { enabled = true } to an agent's settings,")
    if not cluster.is_local_trial:
        line("run ssh -N -L 8500:127.0.0.1:8500 HOST,")
    line("open /ui/ on its HTTP port, and log in with the management token.")
    if not cluster.is_local_trial:
        line("")
        line(
            "Open ports 8300/tcp, 8301/tcp and 8301/udp between the machines, and "
            "8501/tcp from this machine to the servers."
        )
    _print_grpc_port(cluster)
    line(f"To add a server later, run here: pyconsul secure-init -dir={directory} IP")


def _print_grpc_port(cluster: Cluster) -> None:
    from .secure_init_files import GRPC_TLS_PORT

    if cluster.grpc_tls and not cluster.is_local_trial:
        line(f"Open port {GRPC_TLS_PORT}/tcp from the gRPC clients to the servers.")


def _print_install_steps(
    directory: str, cluster: Cluster, addresses: Sequence[str]
) -> None:
    from .secure_init_files import server_directory

    for address in addresses:
        name = f"{directory}/{server_directory(address)}"
        if cluster.is_local_trial:
            line(f"  pyconsul agent -config-dir={name} -data-dir={name}/data &")
        else:
            host = f"[{address}]" if ":" in address else address
            line(f"  scp -r {name}/. root@{host}:/etc/pyconsul/")
    if not cluster.is_local_trial:
        line("  and on each machine:")
        line("  chown -R pyconsul: /etc/pyconsul && systemctl restart pyconsul")


def _read(directory: str, name: str) -> bytes:
    with open(os.path.join(directory, name), "rb") as file:
        return file.read(_MAX_FILE)


def _read_if_present(directory: str, name: str) -> bytes:
    try:
        with open(os.path.join(directory, name), "rb") as file:
            return file.read()
    except FileNotFoundError:
        return b""


def _write(directory: str, files: Mapping[str, bytes]) -> None:
    """Write files with mode 0600, creating their directories with mode 0700."""
    from pyconsul_support.system.atomic_files import replace_file

    for name, data in files.items():
        path = os.path.join(directory, name)
        inner = os.path.dirname(path)
        # makedirs applies the mode only to the last directory, so create each level.
        for folder in (os.path.dirname(directory), directory, inner):
            make_directories(folder or ".", 0o700)
        replace_file(path, data, mode=0o600)
