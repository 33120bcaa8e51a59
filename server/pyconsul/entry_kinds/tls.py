"""The TLS versions and cipher suites that config entries can select."""

from __future__ import annotations

from typing import Annotated

from pyconsul.types.errors import ConsulError
from pyconsul.types.field_table import Details, FieldFeature
from pyconsul.types.records import Record
from pyconsul.types.wire_fields import Newer, Plain, wire_name

TLS_1_3 = "TLSv1_3"
AUTO = "TLS_AUTO"
VERSIONS = ("TLSv1_0", "TLSv1_1", "TLSv1_2", TLS_1_3)
ONLY_TLS_1_3: Plain = {"TLSMinVersion": TLS_1_3}
"""The stored settings that replace malformed ones."""
CURVES = ("X25519MLKEM768", "X25519", "P-256", "P-384", "P-521")
_CURVES = Details(feature=FieldFeature("ECDHCurves", level=5, consul_since=(2, 1)))
_DEFAULT_MINIMUM = "TLSv1_2"
_CIPHERS = {
    "AES_128_GCM_SHA256": "AES128-GCM-SHA256",
    "AES_256_GCM_SHA384": "AES256-GCM-SHA384",
    "AES_128_CBC_SHA": "AES128-SHA",
    "AES_256_CBC_SHA": "AES256-SHA",
}
SUITES = {
    **{f"TLS_RSA_WITH_{iana}": name for iana, name in _CIPHERS.items()},
    **{
        f"TLS_ECDHE_{key}_WITH_{iana}": f"ECDHE-{key}-{name}"
        for key in ("ECDSA", "RSA")
        for iana, name in (
            *_CIPHERS.items(),
            ("CHACHA20_POLY1305_SHA256", "CHACHA20-POLY1305"),
        )
    },
}
"""Maps the IANA name of each cipher suite to Envoy's name."""


class TLSVersions(Record, frozen=True, kw_only=True):
    """The TLS versions and cipher suites of one side of a connection."""

    min_version: Newer[str] = wire_name("TLSMinVersion", "")
    """`TLS_AUTO` (Envoy's default), `TLSv1_0`, `TLSv1_1`, `TLSv1_2` or `TLSv1_3`."""
    max_version: Newer[str] = wire_name("TLSMaxVersion", "")
    """The maximum TLS version. It accepts the same values as `TLSMinVersion`."""
    cipher_suites: Newer[list[str] | None] = None
    """The allowed cipher suites, by IANA name, such as
    `TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384`. The list applies only to TLS 1.2 and
    earlier. Leaf certificates have ECDSA keys, so include an ECDSA suite.
    """

    def validate(self, where: str, prefix: str = "TLS") -> None:
        """Raise ``ConsulError`` for invalid settings; ``where`` is their path.

        ``prefix`` precedes ``MinVersion`` and ``MaxVersion`` in the field names.
        """
        if problem := self._problem(prefix):
            raise ConsulError(where + problem)

    def _problem(self, prefix: str) -> str:
        for limit, version in (("Min", self.min_version), ("Max", self.max_version)):
            if version not in ("", AUTO, *VERSIONS):
                choices = ", ".join((AUTO, *VERSIONS))
                field = f"{prefix}{limit}Version"
                return f'{field} must be one of {choices}, not "{version}"'
        least = explicit_version(self.min_version) or _DEFAULT_MINIMUM
        most = explicit_version(self.max_version) or TLS_1_3
        if least > most:
            return f"{prefix}MaxVersion {most} is lower than {prefix}MinVersion {least}"
        for suite in self.cipher_suites or ():
            if suite not in SUITES:
                return f'CipherSuites must be among {", ".join(SUITES)}, not "{suite}"'
            if least == TLS_1_3:
                return f"CipherSuites cannot be set if {prefix}MinVersion is TLSv1_3"
        return ""


class MeshDirectionalTLS(TLSVersions, frozen=True, kw_only=True):
    """The TLS settings of one side of an mTLS connection."""

    curves: Annotated[list[str] | None, _CURVES] = wire_name("ECDHCurves", None)
    """The key exchange groups: `X25519MLKEM768`, `X25519`, `P-256`, `P-384` or `P-521`.
    Every proxy's Envoy must support them. The default is Envoy's.
    """

    def _problem(self, prefix: str) -> str:
        for curve in self.curves or ():
            if curve not in CURVES:
                return f'ECDHCurves must be among {", ".join(CURVES)}, not "{curve}"'
        return super()._problem(prefix)


def explicit_version(version: str) -> str:
    """Return a TLS version, or ``""`` if it is automatic or unknown."""
    return version if version in VERSIONS else ""
