"""The TLS versions and cipher suites that config entries can select."""

from __future__ import annotations

from pyconsul.types.config_entries import Plain

TLS_1_3 = "TLSv1_3"
_AUTO = "TLS_AUTO"
_VERSIONS = ("TLSv1_0", "TLSv1_1", "TLSv1_2", TLS_1_3)
_DEFAULT_MINIMUM = "TLSv1_2"
_CIPHERS = {
    "AES_128_GCM_SHA256": "AES128-GCM-SHA256",
    "AES_256_GCM_SHA384": "AES256-GCM-SHA384",
    "AES_128_CBC_SHA": "AES128-SHA",
    "AES_256_CBC_SHA": "AES256-SHA",
}
_SUITES = {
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


def tls_problem(settings: Plain) -> str:
    """Validate TLS versions and cipher suites, and return an error message.

    The message starts with the name of the invalid field. Return ``""`` if the settings
    are valid.
    """
    for name in ("TLSMinVersion", "TLSMaxVersion"):
        if settings.get(name) and settings[name] not in (_AUTO, *_VERSIONS):
            choices = ", ".join((_AUTO, *_VERSIONS))
            return f'{name} must be one of {choices}, not "{settings[name]}"'
    least = _version(settings, "TLSMinVersion") or _DEFAULT_MINIMUM
    most = _version(settings, "TLSMaxVersion") or TLS_1_3
    if least > most:
        return f"TLSMaxVersion {most} is lower than TLSMinVersion {least}"
    for suite in settings.get("CipherSuites") or ():
        if suite not in _SUITES:
            return f'CipherSuites must be among {", ".join(_SUITES)}, not "{suite}"'
        if least == TLS_1_3:
            return "CipherSuites cannot be set if TLSMinVersion is TLSv1_3"
    return ""


def envoy_tls_parameters(settings: Plain) -> Plain:
    """Return Envoy's ``TlsParameters`` message for TLS settings.

    A restored entry can have an unknown minimum version, or only unknown cipher suites.
    TLS 1.3 is then required, because Envoy's defaults might allow more than intended.
    """
    suites: list[str] = settings.get("CipherSuites") or []
    known = [_SUITES[name] for name in suites if name in _SUITES]
    least = _version(settings, "TLSMinVersion")
    is_unknown = settings.get("TLSMinVersion") not in (None, "", _AUTO, *_VERSIONS)
    if is_unknown or (suites and not known):
        least = TLS_1_3
    found = {
        "tls_minimum_protocol_version": least,
        "tls_maximum_protocol_version": _version(settings, "TLSMaxVersion"),
        "cipher_suites": known,
    }
    return {name: value for name, value in found.items() if value}


def listener_tls(gateway: Plain, listener: Plain) -> Plain:
    """Return the TLS settings of a listener of an ``ingress-gateway`` entry.

    Each non-zero setting of the listener overrides the setting of the gateway.
    """
    shared: Plain = gateway.get("TLS") or {}
    own: Plain = listener.get("TLS") or {}
    if own.get("TLSMinVersion") == TLS_1_3:  # Cipher suites apply up to TLS 1.2.
        shared = {**shared, "CipherSuites": None}
    return shared | {name: value for name, value in own.items() if value}


def _version(settings: Plain, name: str) -> str:
    return settings[name] if settings.get(name) in _VERSIONS else ""
