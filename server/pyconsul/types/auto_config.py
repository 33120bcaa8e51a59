"""The request and reply of ``AutoConfig.InitialConfiguration``.

The numbers in the annotations are the protobuf field numbers, which were observed.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from pyconsul.types.mesh import CARoots, IssuedCert
from pyconsul.types.messages import WriteOptions
from pyconsul.types.records import Record
from pyconsul_support.redaction import SecretStr, hide_secrets

INITIAL_CONFIGURATION = "AutoConfig.InitialConfiguration"


@hide_secrets
class AutoConfigRequest(WriteOptions, frozen=True, kw_only=True):
    """A new agent's request for its configuration (``auto_config``).

    If ``csr`` holds a certificate signing request, the reply also includes a
    certificate.
    """

    datacenter: Annotated[str, 1] = ""
    node: Annotated[str, 2] = ""
    segment: Annotated[str, 4] = ""
    jwt: Annotated[SecretStr, 5] = msgspec.field(name="JWT", default="")
    csr: Annotated[str, 7] = msgspec.field(name="CSR", default="")
    partition: Annotated[str, 8] = ""


@hide_secrets
class AutoConfigMapRequest(AutoConfigRequest, frozen=True, kw_only=True):
    """The request of pyconsul 0.11 and earlier. It and its reply are msgpack maps."""


@hide_secrets
class TokensConfig(Record, frozen=True, kw_only=True):
    """The ACL tokens that a new agent receives."""

    agent: Annotated[SecretStr, 5] = ""


class ACLConfig(Record, frozen=True, kw_only=True):
    """The ACL settings that a new agent receives; a TTL is a duration like ``30s``."""

    enabled: Annotated[bool, 1] = False
    policy_ttl: Annotated[str, 2] = msgspec.field(name="PolicyTTL", default="")
    role_ttl: Annotated[str, 3] = msgspec.field(name="RoleTTL", default="")
    token_ttl: Annotated[str, 4] = msgspec.field(name="TokenTTL", default="")
    down_policy: Annotated[str, 5] = ""
    default_policy: Annotated[str, 6] = ""
    enable_key_list_policy: Annotated[bool, 7] = False
    tokens: Annotated[TokensConfig | None, 8] = None
    enable_token_persistence: Annotated[bool, 10] = False


@hide_secrets
class EncryptionConfig(Record, frozen=True, kw_only=True):
    """The gossip encryption settings that a new agent receives."""

    key: Annotated[SecretStr, 1] = ""
    verify_incoming: Annotated[bool, 2] = False
    verify_outgoing: Annotated[bool, 3] = False


class GossipConfig(Record, frozen=True, kw_only=True):
    """The gossip settings that a new agent receives."""

    encryption: Annotated[EncryptionConfig | None, 1] = None
    retry_join_lan: Annotated[list[str], 2] = msgspec.field(
        name="RetryJoinLAN", default_factory=list[str]
    )


class TLSConfig(Record, frozen=True, kw_only=True):
    """The TLS settings that a new agent receives."""

    verify_outgoing: Annotated[bool, 1] = False
    verify_server_hostname: Annotated[bool, 2] = False
    cipher_suites: Annotated[str, 3] = ""
    min_version: Annotated[str, 4] = ""


class InitialConfig(Record, frozen=True, kw_only=True):
    """All settings that a new agent receives."""

    datacenter: Annotated[str, 1] = ""
    primary_datacenter: Annotated[str, 2] = ""
    node_name: Annotated[str, 3] = ""
    segment_name: Annotated[str, 4] = ""
    acl: Annotated[ACLConfig | None, 5] = msgspec.field(name="ACL", default=None)
    gossip: Annotated[GossipConfig | None, 7] = None
    tls: Annotated[TLSConfig | None, 8] = msgspec.field(name="TLS", default=None)
    partition: Annotated[str, 9] = ""


class AutoConfigResponse(Record, frozen=True, kw_only=True):
    """The settings and certificates that auto-config returns to a new agent."""

    config: InitialConfig = InitialConfig()
    ca_roots: CARoots | None = msgspec.field(name="CARoots", default=None)
    certificate: IssuedCert | None = None
    extra_ca_certificates: list[str] | None = msgspec.field(
        name="ExtraCACertificates", default=None
    )
