"""Why a handshake of TLS failed where this agent listens, in words that help."""

from __future__ import annotations

import ssl

_OURS = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": (
        "it shows no certificate, which verify_incoming asks for"
    ),
    "UNSUPPORTED_PROTOCOL": "its TLS is older than tls_min_version allows",
    "NO_SHARED_CIPHER": (
        "there is no cipher for both: see tls_cipher_suites, and whether this agent "
        "has a cert_file"
    ),
}
_THEIRS = {
    "UNKNOWN_CA": "it does not know the authority of this agent's certificate",
    "BAD_CERTIFICATE": "it does not take this agent's certificate",
    "CERTIFICATE_EXPIRED": "this agent's certificate has ended",
    "CERTIFICATE_UNKNOWN": "it does not take this agent's certificate",
}


def describe_handshake_error(error: OSError) -> str:
    """Return who refused whom, and why."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            f"refused: its certificate is not trusted: {error.verify_message}: "
            "ca_file has to have its authority"
        )
    reason = (error.reason or "") if isinstance(error, ssl.SSLError) else ""
    if text := _OURS.get(reason):
        return f"refused: {text}"
    _, alert, said = reason.partition("ALERT_")
    if alert:
        return f"refused by the client: {_THEIRS.get(said, _plain(said))}"
    return _plain(reason) if reason else str(error)


def _plain(reason: str) -> str:
    return reason.lower().replace("_", " ")
