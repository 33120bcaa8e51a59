"""Strict listings through the XML API that S3 and Google Cloud Storage share.

obstore reads any document with status 200, even an error, as a listing, and takes a
truncated page without a continuation token for the last one. Retention would then stop
silently, and ``-latest`` would select an old archive.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Mapping
from typing import NamedTuple
from urllib.parse import quote, urlencode
from xml.etree import ElementTree

import httpx

from pyconsul_support.limits import Limit
from pyconsul_support.outbound import http_client, tls_context

PAGE_BYTES_MAX = Limit(32 * 1024 * 1024, "backup_listing_bytes")
"""Size of one page of a bucket's listing; the listing fails."""
_TIMEOUT = httpx.Timeout(120.0, connect=5.0)
_ATTEMPTS = 3
_CONTROL = re.compile(
    rb"[\x01-\x08\x0b\x0c\x0e-\x1f]|&#(?:x0*1?[\da-fA-F]|0*(?:[12]?\d|3[01]));"
)
_KEY = re.compile(rb"<(?:Key|Prefix)>[^<]*")


class Endpoint(NamedTuple):
    """The URL of a bucket, and the function that returns a request's credentials."""

    url: str
    headers_for: Callable[[str], Mapping[str, str]]
    extra_cas: str = ""


class Page(NamedTuple):
    """The keys of one page, and the next page's token or ``""``."""

    keys: list[str]
    continuation: str


def list_names(endpoint: Endpoint, prefix: str) -> list[str] | None:
    """Return the names directly below ``prefix``; raise ValueError for a bad listing.

    Return ``None`` if the store is unreachable or responds with an error status.
    """
    prefix = f"{prefix.strip('/')}/".lstrip("/")
    keys = asyncio.run(_list_keys(endpoint, prefix))
    return None if keys is None else [key.removeprefix(prefix) for key in keys]


async def _list_keys(endpoint: Endpoint, prefix: str) -> list[str] | None:
    tls = tls_context()
    if endpoint.extra_cas:
        pem = endpoint.extra_cas.encode("ascii", "replace").decode()
        tls.load_verify_locations(cadata=pem)
    query = {"list-type": "2", "delimiter": "/"} | (
        {"prefix": prefix} if prefix else {}
    )
    keys: list[str] = []
    tokens: set[str] = set()
    async with http_client(tls, timeout=_TIMEOUT) as client:
        while True:
            url = f"{endpoint.url}?{urlencode(sorted(query.items()), quote_via=quote)}"
            if (body := await _fetch(client, endpoint, url)) is None:
                return None
            page = parse_page(body)
            keys += page.keys
            if not page.continuation:
                return keys
            if page.continuation in tokens:
                raise ValueError("the listing repeats a continuation token")
            tokens.add(page.continuation)
            query["continuation-token"] = page.continuation


async def _fetch(
    client: httpx.AsyncClient, endpoint: Endpoint, url: str
) -> bytes | None:
    for _ in range(_ATTEMPTS):
        headers = {**endpoint.headers_for(url), "Accept-Encoding": "identity"}
        body = bytearray()
        try:
            async with client.stream("GET", url, headers=headers) as response:
                async for chunk in response.aiter_raw():
                    body += chunk
                    if PAGE_BYTES_MAX.is_below(len(body)):
                        raise ValueError(f"a page has over {PAGE_BYTES_MAX} bytes")
        except httpx.ConnectError, httpx.TimeoutException, httpx.InvalidURL:
            return None
        except httpx.HTTPError:
            continue
        if response.is_success:
            return bytes(body)
        if not response.is_server_error:
            return None
    return None


def parse_page(body: bytes) -> Page:
    """Decode a page of a listing; raise ValueError unless it is complete and valid."""
    # An unrelated key can contain control characters, which XML 1.0 forbids.
    body = _KEY.sub(lambda key: _CONTROL.sub(b"&#xFFFD;", key[0]), body)
    try:
        # The parser loads no external entities, and expat limits their expansion.
        root = ElementTree.fromstring(body.lstrip())
    except (ElementTree.ParseError, LookupError) as error:
        raise ValueError(f"the response is not valid XML: {error}") from None
    name = root.tag.rpartition("}")[2]
    if name == "Error":
        code = (root.findtext("{*}Code") or "without a code")[:80]
        raise ValueError(f"the response is the error {code}")
    # Some compatible stores use the name of the operation.
    if not name.startswith(("ListBucket", "ListObjects")):
        raise ValueError("the response is not a listing")
    keys = [item.findtext("{*}Key") or "" for item in root.iterfind("{*}Contents")]
    if not all(keys):
        raise ValueError("the listing has an object without a key")
    token = root.findtext("{*}NextContinuationToken") or ""
    is_truncated = (root.findtext("{*}IsTruncated") or "").strip().lower()
    if not token and is_truncated not in ("", "false", "0"):
        raise ValueError("the listing is truncated, but has no continuation token")
    return Page(keys, token)
