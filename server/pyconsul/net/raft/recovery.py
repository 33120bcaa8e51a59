"""Outage recovery after a lost quorum, using ``raft/peers.json`` at startup.

The operator stops all servers, puts the same file on each remaining server and starts
them. The servers in the file become the new cluster membership, which is kept in
``raft/recovered-peers`` until the log or a snapshot has it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path

import msgspec

from pyconsul.raft.messages import NONVOTER, VOTER, Configuration, Peer, SnapshotMeta
from pyconsul.types.errors import StartError
from pyconsul_support.system import file_types
from pyconsul_support.system.atomic_files import replace_file, sync_directory
from pyconsul_support.system.text_file import decoded

PEERS_FILE = "peers.json"
RECOVERY_FILE = "recovered-peers"
INFO_FILE = "peers.info"
MAX_BYTES = 1 << 20

_HELP = """\
This directory holds the Raft log and snapshots of a server.

If so many servers are permanently lost that no leader can be elected, you can
recover the cluster manually:

1. Stop all remaining servers.
2. Create the file peers.json in this directory on each of them. The file must be
   identical on all servers and list every remaining server, for example:

   [
     {"id": "adf4238a-882b-9ddc-4a9d-5b6758e4159e",
      "address": "10.1.0.1:8300", "non_voter": false},
     {"id": "8b6dda82-3103-11e7-93ae-92361f002671",
      "address": "10.1.0.2:8300", "non_voter": false}
   ]

   "id" is the content of the node-id file in the server's data directory, and
   "address" is its server RPC address. "non_voter" is optional. As with Raft
   protocol 2, the file can also be a list of the addresses of former members:

   ["10.1.0.1:8300", "10.1.0.2:8300"]

3. Start the servers. Each server reads the file once and deletes it.

Entries that existed only on the lost servers are lost. Entries that were not yet
committed might become committed.
"""


class _Server(msgspec.Struct):
    id: str
    address: str
    non_voter: bool = False


def read_peers_file(path: Path, known: Configuration) -> Configuration | None:
    """Return the membership in ``peers.json``, or ``None`` if the file is missing.

    ``known`` is the previous membership, which supplies the IDs of servers that are
    listed only by address. Raises ``StartError`` if the file is invalid.
    """
    try:
        with path.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StartError(f"recovery failed: cannot read {path}: {error}") from error
    if len(data) > MAX_BYTES:
        raise StartError(f"recovery failed: {path} is too large")
    try:
        peers = msgspec.json.decode(decoded(data), type=list[_Server | str])
    except ValueError as error:
        raise StartError(
            f"recovery failed: failed to parse peers.json: {error}"
        ) from error
    ids = {peer.address: peer.id for peer in known.servers}
    servers = [
        Peer(id=_id_of(s, ids), address=s)
        if isinstance(s, str)
        else Peer(
            id=s.id, address=s.address, suffrage=NONVOTER if s.non_voter else VOTER
        )
        for s in peers
    ]
    configuration = Configuration(servers=tuple(servers))
    if not configuration.voters():
        raise StartError("recovery failed: need at least one voter in peers.json")
    for what in ("id", "address"):
        values = [str(getattr(s, what)) for s in servers]
        if "" in values or len(set(values)) != len(values):
            raise StartError(f"recovery failed: peers.json: empty or repeated {what}")
    return configuration


def _id_of(address: str, ids: Mapping[str, str]) -> str:
    """Return the ID of a server that ``peers.json`` lists only by address.

    ``ids`` maps the known addresses to server IDs. Raft needs the ID to count the
    server's vote, so an unknown address raises ``StartError``.
    """
    if address not in ids:
        raise StartError(
            f"recovery failed: peers.json: no server was known at {address!r}: "
            "specify its id"
        )
    return ids[address]


class Recovery(SnapshotMeta, frozen=True, kw_only=True):
    """The end of the log at a recovery, and the new membership."""

    skipped_term: int = 0
    """An older release logs an entry in this term, so no leader may use it."""


def begin_recovery(peers_file: Path, recovery: Recovery) -> None:
    """Replace ``peers.json`` with its membership and the current end of the log."""
    data = msgspec.json.encode(recovery)
    replace_file(peers_file.with_name(RECOVERY_FILE), data, lasting=True)
    peers_file.unlink()
    sync_directory(peers_file.parent)


def read_recovery(directory: Path) -> Recovery | None:
    """Return the unfinished recovery of an earlier start; raises ``StartError``."""
    path = directory / RECOVERY_FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=Recovery)
    except FileNotFoundError:
        return None
    except ValueError:
        raise StartError(f"{path} is damaged: create {PEERS_FILE} again") from None


def end_recovery(directory: Path) -> None:
    """Delete the record of a finished recovery. If it stays, it has no effect."""
    with contextlib.suppress(OSError):
        (directory / RECOVERY_FILE).unlink()


def write_peers_info(directory: Path) -> None:
    """Write the recovery instructions to ``peers.info`` if that file is missing."""
    path = directory / INFO_FILE
    if not file_types.exists(path):
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        path.write_text(_HELP)
