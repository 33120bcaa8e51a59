"""The reply of ``AutoConfig.InitialConfiguration`` in the layout that Consul uses.

The same messages are the protobuf on the wire and the JSON in ``auto-config.json``.
They differ from the CA's records in their nested indexes.
"""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from pyconsul.types.auto_config import AutoConfigResponse, InitialConfig
from pyconsul.types.gotime import Time
from pyconsul.types.mesh import CARoot, CARoots, IssuedCert
from pyconsul.types.records import Record
from pyconsul_support.redaction import SecretStr, hide_secrets

_YEAR_1 = Time(-62_135_596_800 * 1_000_000_000)
"""Go's zero time, which Consul sends explicitly."""


class RaftIndex(Record, frozen=True, kw_only=True):
    """The indexes of a root or a certificate."""

    create_index: Annotated[int, 1] = 0
    modify_index: Annotated[int, 2] = 0


class QueryMeta(Record, frozen=True, kw_only=True):
    """The index of the CA roots."""

    index: Annotated[int, 1] = 0


class RootMessage(Record, frozen=True, kw_only=True):
    """A ``CARoot`` without its signing certificate and key."""

    id: Annotated[str, 1] = msgspec.field(name="ID", default="")
    name: Annotated[str, 2] = ""
    serial_number: Annotated[int, 3] = 0
    signing_key_id: Annotated[str, 4] = msgspec.field(name="SigningKeyID", default="")
    external_trust_domain: Annotated[str, 5] = ""
    not_before: Annotated[Time, 6] = Time(0)
    not_after: Annotated[Time, 7] = Time(0)
    root_cert: Annotated[str, 8] = ""
    intermediate_certs: Annotated[list[str] | None, 9] = None
    active: Annotated[bool, 12] = False
    rotated_out_at: Annotated[Time, 13] = Time(0)
    private_key_type: Annotated[str, 14] = ""
    private_key_bits: Annotated[int, 15] = 0
    raft_index: Annotated[RaftIndex, 16] = RaftIndex()


class RootsMessage(Record, frozen=True, kw_only=True):
    """The ``CARoots`` of a response."""

    active_root_id: Annotated[str, 1] = msgspec.field(name="ActiveRootID", default="")
    trust_domain: Annotated[str, 2] = ""
    roots: Annotated[list[RootMessage] | None, 3] = None
    query_meta: Annotated[QueryMeta, 4] = QueryMeta()


@hide_secrets
class CertificateMessage(Record, frozen=True, kw_only=True):
    """An agent's ``IssuedCert``. Only the file has the private key."""

    serial_number: Annotated[str, 1] = ""
    cert_pem: Annotated[str, 2] = msgspec.field(name="CertPEM", default="")
    private_key_pem: SecretStr = msgspec.field(name="PrivateKeyPEM", default="")
    agent: Annotated[str, 6] = ""
    agent_uri: Annotated[str, 7] = msgspec.field(name="AgentURI", default="")
    valid_after: Annotated[Time, 8] = Time(0)
    valid_before: Annotated[Time, 9] = Time(0)
    raft_index: Annotated[RaftIndex, 11] = RaftIndex()


class ResponseMessage(Record, frozen=True, kw_only=True):
    """An ``AutoConfigResponse``."""

    config: Annotated[InitialConfig, 1] = InitialConfig()
    ca_roots: Annotated[RootsMessage | None, 2] = msgspec.field(
        name="CARoots", default=None
    )
    certificate: Annotated[CertificateMessage | None, 3] = None
    extra_ca_certificates: Annotated[list[str] | None, 4] = msgspec.field(
        name="ExtraCACertificates", default=None
    )


def _copied[S: msgspec.Struct](
    kind: type[S], *sources: msgspec.Struct, **values: Any
) -> S:
    """Create a struct from ``values`` and the sources' fields of the same names."""
    for source in sources:
        values = msgspec.structs.asdict(source) | values
    return kind(**{key: values[key] for key in kind.__struct_fields__ if key in values})


def _root_message(root: CARoot) -> RootMessage:
    return _copied(
        RootMessage,
        root,
        rotated_out_at=root.rotated_out_at or _YEAR_1,
        raft_index=_copied(RaftIndex, root),
    )


def to_message(response: AutoConfigResponse) -> ResponseMessage:
    """Convert a response to Consul's layout."""
    roots = certificate = None
    if response.ca_roots is not None:
        listed = response.ca_roots.roots or []
        index = max((root.modify_index for root in listed), default=0)
        roots = _copied(
            RootsMessage,
            response.ca_roots,
            roots=[*map(_root_message, listed)],
            query_meta=QueryMeta(index=index),
        )
    if (issued := response.certificate) is not None:
        indexes = _copied(RaftIndex, issued)
        certificate = _copied(CertificateMessage, issued, raft_index=indexes)
    return _copied(ResponseMessage, response, ca_roots=roots, certificate=certificate)


def from_message(message: ResponseMessage) -> AutoConfigResponse:
    """Convert a response from Consul's layout."""
    roots = certificate = None
    if message.ca_roots is not None:
        listed = message.ca_roots.roots or []
        records = [_copied(CARoot, root, root.raft_index) for root in listed]
        roots = _copied(CARoots, message.ca_roots, roots=records)
    if (issued := message.certificate) is not None:
        certificate = _copied(IssuedCert, issued, issued.raft_index)
    return _copied(AutoConfigResponse, message, ca_roots=roots, certificate=certificate)
