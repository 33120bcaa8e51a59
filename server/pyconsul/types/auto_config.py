"""The request and reply of ``AutoConfig.InitialConfiguration``."""

from __future__ import annotations

from typing import Any

import msgspec

from pyconsul.types.mesh import CARoots, IssuedCert
from pyconsul.types.messages import WriteOptions
from pyconsul.types.records import Record
from pyconsul_support.redaction import SecretStr, hide_secrets


@hide_secrets
class AutoConfigRequest(WriteOptions, frozen=True, kw_only=True):
    """A new agent's request for its configuration (``auto_config``).

    If ``csr`` holds a certificate signing request, the reply also includes a
    certificate.
    """

    node: str = ""
    segment: str = ""
    jwt: SecretStr = msgspec.field(name="JWT", default="")
    csr: str = msgspec.field(name="CSR", default="")


class AutoConfigResponse(Record, frozen=True, kw_only=True):
    """The settings and certificates that auto-config returns to a new agent.

    ``config`` holds the settings, with the same field names and nesting as in Consul's
    auto-config response.
    """

    config: dict[str, Any] | None = None
    ca_roots: CARoots | None = msgspec.field(name="CARoots", default=None)
    certificate: IssuedCert | None = None
    extra_ca_certificates: list[str] | None = msgspec.field(
        name="ExtraCACertificates", default=None
    )
