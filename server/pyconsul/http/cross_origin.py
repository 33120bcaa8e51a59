"""Protection against CSRF and DNS rebinding.

The agent rejects two kinds of browser requests: cross-origin writes, and requests from
the agent's own machine that address the agent by a public host name. Otherwise any web
page could read or change an agent that the page's visitor can reach. Clients other than
browsers are unaffected, because they send neither ``Origin`` nor ``Accept-Language``.
"""

from __future__ import annotations

from collections.abc import Mapping

_READS = frozenset(("GET", "HEAD", "OPTIONS"))
_TRUSTED_FETCH_SITES = frozenset((b"same-origin", b"none"))
_PRIVATE = frozenset((b"consul", b"internal", b"lan", b"local", b"localhost", b"test"))
"""Top-level domains that cannot be registered publicly."""


def is_cross_origin_write(
    method: str,
    headers: Mapping[bytes, bytes],
    allowed: Mapping[str, str],
    remote: str = "",
    *,
    has_cookie: bool = False,
) -> bool:
    """Return whether a request is a cross-origin browser write that must be rejected.

    ``allowed`` holds the configured response headers. If they include
    ``Access-Control-Allow-Origin``, that origin is permitted to write. As in CORS, the
    origin ``*`` does not cover a request whose token is in a cookie. ``remote`` is the
    client's address.
    """
    if method in _READS:
        return False
    origin = headers.get(b"origin")
    if origin is None:
        return False
    site = headers.get(b"sec-fetch-site")
    if site is not None and site.strip().lower() in _TRUSTED_FETCH_SITES:
        return False
    scheme, _, host = origin.lower().partition(b"://")
    if (
        site is None
        and host == _host(headers)
        and not (scheme == b"http" and _is_loopback(remote) and _is_public_name(host))
    ):
        return False
    # A reverse proxy can rewrite Host. Other origins cannot send this header.
    forwarded = headers.get(b"x-forwarded-host", b"").partition(b",")[0]
    if site is None and host and host == forwarded.strip().lower() != _host(headers):
        return False
    for name, value in allowed.items():
        if name.lower() == "access-control-allow-origin":
            return value != origin.decode("latin-1") and (value != "*" or has_cookie)
    return True


def is_dns_rebinding(
    headers: Mapping[bytes, bytes], allowed: Mapping[str, str], remote: str
) -> bool:
    """Return whether a request from a local browser looks like a DNS rebinding attack.

    A browser treats a rebound request as same-origin. It therefore sends no ``Origin``
    header, and over plain HTTP it also sends no ``Sec-Fetch-Site`` header. Browsers are
    recognized by ``Accept-Language`` instead, because a web page can neither remove
    that header nor add ``Sec-Fetch-*`` headers. Node.js's ``fetch`` also sends
    ``Accept-Language``, but it adds ``Sec-Fetch-Mode``, which a rebound browser request
    lacks.
    """
    if (
        b"accept-language" not in headers
        or b"sec-fetch-site" in headers
        or b"sec-fetch-mode" in headers
    ):
        return False
    host = _host(headers)
    if not _is_loopback(remote) or not _is_public_name(host):
        return False
    own = f"http://{host.decode('latin-1')}"
    return not any(
        name.lower() == "access-control-allow-origin" and value.lower() in ("*", own)
        for name, value in allowed.items()
    )


def _is_loopback(remote: str) -> bool:
    return remote.startswith("127.") or remote in ("::1", "::ffff:127.0.0.1")


def _is_public_name(host: bytes) -> bool:
    """Return whether ``host`` is a public DNS name, which an attacker could control.

    The attacker could resolve the name to the agent's address, so that a page served
    under it would share the agent's origin (DNS rebinding). HTTPS prevents this,
    because the agent has no valid certificate for the name.
    """
    name = host.rpartition(b":")[0] or host
    last = name.rpartition(b".")[2]
    is_address = last.isdigit() or name[:1] == b"["
    return b"." in name and not is_address and last not in _PRIVATE


def _host(headers: Mapping[bytes, bytes]) -> bytes:
    return headers.get(b"host", b"").strip().lower()
