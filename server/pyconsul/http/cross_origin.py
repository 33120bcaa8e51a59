"""What a page of another site has a browser send is refused: writes, and reads of
an agent on the browser's own machine under a name that was made to mean it.

Such a page could else change, or read, whatever its reader's machine can reach.
Programs send neither ``Origin`` nor ``Accept-Language``, so that nothing changes for
them.
"""

from __future__ import annotations

from collections.abc import Mapping

_READS = frozenset(("GET", "HEAD", "OPTIONS"))
_OWN = frozenset((b"same-origin", b"none"))
_PRIVATE = frozenset((b"consul", b"internal", b"lan", b"local", b"localhost", b"test"))
"""Last parts of names that nobody can register."""


def is_foreign(
    method: str,
    headers: Mapping[bytes, bytes],
    allowed: Mapping[str, str],
    remote: str = "",
) -> bool:
    """Tell whether a request is a write that another site's page has sent.

    ``allowed`` are the headers of answers: the origin that they let read may write.
    ``remote`` is the address of the browser.
    """
    if method in _READS:
        return False
    origin = headers.get(b"origin")
    if origin is None:
        return False
    site = headers.get(b"sec-fetch-site")
    if site is not None and site.strip().lower() in _OWN:
        return False
    scheme, _, host = origin.lower().partition(b"://")
    if (
        site is None
        and host == _host(headers)
        and not (scheme == b"http" and _is_loopback(remote) and _is_anybodys(host))
    ):
        return False
    for name, value in allowed.items():
        if name.lower() == "access-control-allow-origin":
            return value not in ("*", origin.decode("latin-1"))
    return True


def is_rebound(
    headers: Mapping[bytes, bytes], allowed: Mapping[str, str], remote: str
) -> bool:
    """Tell whether a browser reads from its own machine under a name of somebody's.

    To the browser that is a request of the page to its own server: no ``Origin``, and
    without TLS no ``Sec-Fetch-Site`` either. A page cannot keep ``Accept-Language``
    from being sent, nor add the other. Node's ``fetch`` sends ``Accept-Language``, too,
    with a ``Sec-Fetch-Mode`` that no browser has there.
    """
    if (
        b"accept-language" not in headers
        or b"sec-fetch-site" in headers
        or b"sec-fetch-mode" in headers
    ):
        return False
    host = _host(headers)
    if not _is_loopback(remote) or not _is_anybodys(host):
        return False
    own = f"http://{host.decode('latin-1')}"
    return not any(
        name.lower() == "access-control-allow-origin" and value.lower() in ("*", own)
        for name, value in allowed.items()
    )


def _is_loopback(remote: str) -> bool:
    return remote.startswith("127.") or remote in ("::1", "::ffff:127.0.0.1")


def _is_anybodys(host: bytes) -> bool:
    """Tell whether somebody else may own this name, and have it mean this machine.

    A page there would be of the same origin as the agent (DNS rebinding). By HTTPS
    it could not: it has no certificate that the browser takes for the name.
    """
    name = host.rpartition(b":")[0] or host
    last = name.rpartition(b".")[2]
    is_address = last.isdigit() or name[:1] == b"["
    return b"." in name and not is_address and last not in _PRIVATE


def _host(headers: Mapping[bytes, bytes]) -> bytes:
    return headers.get(b"host", b"").strip().lower()
