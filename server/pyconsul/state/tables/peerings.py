"""The tables of peerings, trust bundles and peering secrets, and their Raft commands.

The commands and the snapshot records are protobuf. Read the tables with
``StateStore.table``, and propose the result of ``encode_command`` to change them. The
data that a peer exports is in the catalog of that peer's ``Scope``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from pyconsul.lib.protobuf import DecodeError
from pyconsul.lib.protobuf_structs import decode_struct, encode_struct
from pyconsul.state.memdb.journal import Journal
from pyconsul.state.memdb.schema import TRANSIENT_INDEX_PREFIX, Schema, Table
from pyconsul.types.errors import CommandError, UnknownCommandError
from pyconsul.types.gomsgpack import MsgpackError, raw_bytes
from pyconsul.types.peering.commands import (
    PeeringDelete,
    PeeringTerminate,
    PeeringWrite,
    SecretsWrite,
    TrustBundleDelete,
    TrustBundleWrite,
)
from pyconsul.types.peering.records import (
    Peering,
    PeeringSecrets,
    PeeringState,
    RemoteInfo,
    StreamSecrets,
    TrustBundle,
)

BY_ID = "ID"
"""The name of the index that finds a peering by its ID."""


def _reader[S: Struct](kind: type[S]) -> Callable[[Any], S]:
    def read(body: Any) -> S:
        if not isinstance(body, str | bytes):
            raise MsgpackError(f"a {kind.__name__} record is not a raw value")
        try:
            return decode_struct(raw_bytes(body), kind)
        except DecodeError as error:
            raise MsgpackError(f"malformed {kind.__name__} record: {error}") from None

    return read


PEERINGS = Schema(
    name="peering",
    number=35,
    key=lambda peering: peering.name.lower(),
    read=_reader(Peering),
    write=encode_struct,
    indexes={BY_ID: lambda peering: (peering.id,)},
    keep_verbatim=True,
)
"""The peerings, keyed by their lowercase name."""
TRUST_BUNDLES = Schema(
    name="peering-trust-bundles",
    number=38,
    key=lambda bundle: bundle.peer_name.lower(),
    read=_reader(TrustBundle),
    write=encode_struct,
    keep_verbatim=True,
)
"""The trust bundles, keyed by the lowercase name of their peering."""
PEERING_SECRETS = Schema(
    name=TRANSIENT_INDEX_PREFIX + "peering-secrets",
    number=40,
    key=lambda secrets: secrets.peering_id,
    read=_reader(PeeringSecrets),
    write=encode_struct,
    keep_verbatim=True,
)
"""The secrets, keyed by the ID of their peering."""


class PeeringTables:
    """Applies the peering commands. A method raises ``CommandError`` to reject one."""

    __slots__ = ("bundles", "peerings", "secrets")

    def __init__(self, journal: Journal) -> None:
        self.peerings = Table(PEERINGS, journal)
        self.bundles = Table(TRUST_BUNDLES, journal)
        self.secrets = Table(PEERING_SECRETS, journal)

    def apply(self, number: int, index: int, body: bytes) -> bool:
        """Apply the command with the type byte ``number``."""
        kind, apply = COMMANDS[number]
        try:
            command = decode_struct(body, kind)
        except DecodeError as error:
            raise UnknownCommandError(f"malformed {kind.__name__}: {error}") from None
        apply(self, index, command)
        return True

    def write(self, index: int, command: PeeringWrite) -> None:
        """Create or update a peering, or mark it for deletion."""
        peering = command.peering
        if peering is None or not peering.id or not peering.name:
            raise CommandError("a peering needs an ID and a name")
        is_deleting = peering.state == PeeringState.DELETING
        if is_deleting != bool(peering.deleted_at):
            raise CommandError("the state DELETING and DeletedAt must be set together")
        stored = self.peerings.find(PEERINGS.key(peering))
        if stored is None:
            for other in self.peerings.where(BY_ID, peering.id):
                raise CommandError(
                    f'A peering already exists with the ID "{peering.id}" and a '
                    f'different name "{other.name}"'
                )
            if not peering.is_active:
                raise CommandError("cannot create a new peering marked for deletion")
            stored = Peering(state=PeeringState.PENDING)
        else:
            _check_update(stored, peering)
            if not stored.is_active and stored.state == peering.state:
                return
        if is_deleting:
            self.secrets.delete(index, peering.id)
        has_remote = peering.remote not in (None, RemoteInfo())
        peering = replace(
            peering,
            state=peering.state or stored.state,
            remote=peering.remote if has_remote else stored.remote,
        )
        self.peerings.put(index, peering)
        if command.secrets is not None and not is_deleting:
            self.write_secrets(index, command.secrets)

    def delete(self, index: int, command: PeeringDelete) -> None:
        """Remove a peering that is marked for deletion or terminated."""
        key = command.name.lower()
        if (peering := self.peerings.find(key)) is None:
            return
        if peering.is_active:
            raise CommandError("cannot delete a peering without marking for deletion")
        self.peerings.delete(index, key)
        self.secrets.delete(index, peering.id)

    def terminate(self, index: int, command: PeeringTerminate) -> None:
        """Record that the peer has deleted a peering."""
        for peering in self.peerings.where(BY_ID, command.id):
            self.peerings.put(index, replace(peering, state=PeeringState.TERMINATED))

    def write_bundle(self, index: int, command: TrustBundleWrite) -> None:
        """Store a peer's trust bundle, and copy its roots to the peering."""
        bundle = command.bundle or TrustBundle()
        peering = self.peerings.find(TRUST_BUNDLES.key(bundle))
        if peering is None or peering.state == PeeringState.DELETING:
            raise CommandError(
                f'cannot write a trust bundle for the unknown peer "{bundle.peer_name}"'
            )
        self.peerings.put(index, replace(peering, peer_ca_pems=bundle.root_pems))
        self.bundles.put(index, bundle)

    def delete_bundle(self, index: int, command: TrustBundleDelete) -> None:
        """Remove a peer's trust bundle."""
        self.bundles.delete(index, command.name.lower())

    def write_secrets(self, index: int, command: SecretsWrite) -> None:
        """Change the secrets of a peering. Errors never contain a secret."""
        peering_id = command.peering_id
        if not self.peerings.where(BY_ID, peering_id):
            raise CommandError(f'unknown peering "{peering_id}" for secret')
        secrets = self.secrets.find(peering_id) or PeeringSecrets(peering_id=peering_id)
        stream = secrets.stream or StreamSecrets()
        if command.generate is not None:
            secrets = replace(secrets, establishment=command.generate)
        elif (exchange := command.exchange) is not None:
            if secrets.establishment is None:
                raise CommandError(
                    "invalid establishment secret: peering was already established"
                )
            if secrets.establishment.secret != exchange.establishment:
                raise CommandError("invalid establishment secret")
            stream = replace(stream, pending=exchange.pending)
            secrets = replace(secrets, establishment=None, stream=stream)
        elif command.promote is not None:
            if not stream.pending or stream.pending != command.promote.secret:
                raise CommandError("invalid pending stream secret")
            secrets = replace(secrets, stream=StreamSecrets(active=stream.pending))
        elif command.establish is not None:
            stream = StreamSecrets(active=command.establish.secret)
            secrets = PeeringSecrets(peering_id=peering_id, stream=stream)
        else:
            raise CommandError("the secrets request has no operation")
        self.secrets.put(index, secrets)


def _check_update(stored: Peering, peering: Peering) -> None:
    if stored.id != peering.id:
        raise CommandError(
            f'A peering already exists with the name "{peering.name}" and a different '
            f'ID "{stored.id}"'
        )
    if stored.state == PeeringState.DELETING and peering.is_active:
        raise CommandError("cannot write to peering that is marked for deletion")
    if stored.is_dialer != peering.is_dialer:
        raise CommandError("a peering cannot switch between dialing and accepting")


COMMANDS: dict[int, tuple[type[Struct], Callable[[PeeringTables, int, Any], None]]] = {
    35: (PeeringWrite, PeeringTables.write),
    36: (PeeringDelete, PeeringTables.delete),
    37: (PeeringTerminate, PeeringTables.terminate),
    38: (TrustBundleWrite, PeeringTables.write_bundle),
    39: (TrustBundleDelete, PeeringTables.delete_bundle),
    40: (SecretsWrite, PeeringTables.write_secrets),
}
"""Maps each type byte to the command's struct and the method that applies it."""
_NUMBERS = {kind: number for number, (kind, _) in COMMANDS.items()}


def encode_command(command: Struct) -> bytes:
    """Encode one of the structs in ``COMMANDS`` as a Raft command."""
    return bytes((_NUMBERS[type(command)],)) + encode_struct(command)
