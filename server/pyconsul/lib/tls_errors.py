"""Readable explanations for failed inbound TLS handshakes."""

from __future__ import annotations

import ssl

_LOCAL_REASONS = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": (
        "it presented no certificate, but verify_incoming requires one"
    ),
    "UNSUPPORTED_PROTOCOL": "its TLS version is older than tls_min_version",
    "NO_SHARED_CIPHER": (
        "no cipher suite in common: check tls_cipher_suites and that this agent has "
        "a cert_file"
    ),
}
_CLIENT_ALERTS = {
    "UNKNOWN_CA": "it does not trust the CA of this agent's certificate",
    "BAD_CERTIFICATE": "it does not accept this agent's certificate",
    "CERTIFICATE_EXPIRED": "this agent's certificate has expired",
    "CERTIFICATE_UNKNOWN": "it does not accept this agent's certificate",
}


def describe_handshake_error(error: OSError, *, awaits_roots: bool = False) -> str:
    """Return a message that says which side rejected a TLS handshake, and why.

    ``awaits_roots`` says that this server still lacks the CA of its client agents.
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        cause = error.verify_message
        fix = "add its CA to ca_file"
        if "expired" in cause or "not yet valid" in cause:
            fix = "renew the certificate or its CA, and check both hosts' clocks"
        elif awaits_roots and "issuer" in cause:
            return (
                "rejected: this server cannot verify the certificates of auto_encrypt "
                "and auto_config until the cluster has a leader; client agents retry. "
                f"If the peer has its own certificate, {fix} ({cause})"
            )
        return f"rejected: its certificate is not trusted: {cause}: {fix}"
    reason = (error.reason or "") if isinstance(error, ssl.SSLError) else ""
    if text := _LOCAL_REASONS.get(reason):
        return f"rejected: {text}"
    _, alert, alert_name = reason.partition("ALERT_")
    if alert:
        text = _CLIENT_ALERTS.get(alert_name, _plain(alert_name))
        return f"rejected by the client: {text}"
    return _plain(reason) if reason else str(error)


def _plain(reason: str) -> str:
    return reason.lower().replace("_", " ")
