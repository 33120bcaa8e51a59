"""The RBAC principals that recognize the source of an intention.

A local service, and a peer's service over TCP, present their own certificates. For
HTTP, the local mesh gateway terminates a peer's TLS and names the caller in a header.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from urllib.parse import quote

from pyconsul.mesh.envoy.inputs import Inputs, Plain
from pyconsul.mesh.intentions import RuleException
from pyconsul.types.intentions import WILDCARD

IDENTITY_HEADER = "x-forwarded-client-cert"
_SPECIAL = re.compile(r"([\\.+*?()|\[\]{}^$])")
_PLAIN = "-_.~$&+,:;=@"
"""The characters that are not percent-encoded in SPIFFE IDs."""
_FIRST_URI = r'^(?:(?:By|Hash|Cert|Chain)=[^,;]*;)*(?:Subject="(?:[^"\\]|\\.)*";)?URI='
"""Matches the header up to its first URI, the only one whose domain was verified."""
_AFTER_URI = "(?:(?:,|;URI=|;DNS=).*)?$"


def forwarded_identity(mode: str) -> Plain:
    """Return the connection manager fields that put the caller's URI in the header."""
    details = {"uri": True}
    return {
        "forward_client_cert_details": mode,
        "set_current_client_cert_details": details,
    }


class Principals:
    """Builds the principals for the callers of one service."""

    def __init__(self, inputs: Inputs, service: str, *, http: bool) -> None:
        self._http = http
        self._are_allowed = not inputs.settings.default_allows
        self._peers = {
            peer: _escaped(trust.domain)
            for peer, trust in inputs.peers(service).items()
        }
        # A proxy that trusts only the local CA need not compare the trust domain.
        self._local = _escaped(inputs.trust().domain) if self._peers else "[^/]+"

    def knows(self, exception: RuleException) -> bool:
        """Return whether the source is local, or in a peer that the proxy trusts."""
        return not exception.peer or exception.peer in self._peers

    def of(self, exception: RuleException) -> Plain:
        """Return the principal that matches the sources of an exception."""
        if not exception.peer:
            if exception.source == WILDCARD and not self._are_allowed:
                return self._any_local(exception)
            return self._verified(self._local, exception)
        domain = self._peers[exception.peer]
        direct = self._verified(domain, exception)
        if not self._http:
            return direct
        forwarded = _all([self._gateway(), _sources(_header, domain, exception)])
        # A peer can also bypass the gateway's HTTP handling, by using an internal SNI.
        return {"or_ids": {"ids": [direct, forwarded]}}

    def unidentified(self) -> Plain:
        """Return the principal of a gateway that forwards for an untrusted peer."""
        known = [_header(f"spiffe://{domain}/.*") for domain in self._peers.values()]
        return _all([self._gateway(), *({"not_id": caller} for caller in known)])

    def _any_local(self, exception: RuleException) -> Plain:
        """Return the principal for a wildcard that denies.

        The CA also signs for agents and mesh gateways, which must not get the default.
        """
        callers = _sources(_certificate, self._local, exception, whole_domain=True)
        if not (self._http and self._peers):
            return callers
        return _all([callers, {"not_id": self._gateway()}])  # It forwards for peers.

    def _gateway(self) -> Plain:
        gateway = _certificate(f"spiffe://{self._local}/gateway/mesh/dc/[^/]+")
        return _all([gateway, *self._no_other_domain(self._local)])

    def _verified(self, domain: str, exception: RuleException) -> Plain:
        sources = _sources(_certificate, domain, exception)
        return _all([sources, *self._no_other_domain(domain)])

    def _no_other_domain(self, domain: str) -> list[Plain]:
        """Reject a peer's certificate that has a second URI in ``domain``.

        Envoy verifies the trust domain of the first URI, but RBAC matches any of them.
        """
        others = [other for other in self._peers.values() if other != domain]
        if not (others and self._are_allowed):
            return []
        return [{"not_id": _certificate(f"spiffe://(?:{'|'.join(others)})/.*")}]


def _sources(
    matcher: Callable[[str], Plain],
    domain: str,
    exception: RuleException,
    *,
    whole_domain: bool = False,
) -> Plain:
    def service(name: str) -> Plain:
        part = "[^/]+" if name == WILDCARD else _escaped(quote(name, _PLAIN))
        return matcher(f"spiffe://{domain}/ns/default/dc/[^/]+/svc/{part}")

    # A peer's CA can issue any URI in its domain, and a wildcard must cover them all.
    is_whole = whole_domain or (exception.peer and exception.source == WILDCARD)
    first = matcher(f"spiffe://{domain}/.*") if is_whole else service(exception.source)
    return _all([first, *({"not_id": service(name)} for name in exception.but_not)])


def _certificate(uri: str) -> Plain:
    return {"authenticated": {"principal_name": {"safe_regex": {"regex": f"^{uri}$"}}}}


def _header(uri: str) -> Plain:
    regex = {"regex": _FIRST_URI + uri + _AFTER_URI}
    return {"header": {"name": IDENTITY_HEADER, "string_match": {"safe_regex": regex}}}


def _all(principals: list[Plain]) -> Plain:
    return principals[0] if len(principals) == 1 else {"and_ids": {"ids": principals}}


def _escaped(text: str) -> str:
    return _SPECIAL.sub(r"\\\1", text)
