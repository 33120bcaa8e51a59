"""The ``responses`` section of the ``-data`` file, with the results of whole queries.

It holds what the other sections cannot express, such as a filtered lookup.
"""

from __future__ import annotations

import hashlib
import json
from typing import Any
from urllib.parse import urlencode, urlsplit

import msgspec
from msgspec.structs import replace

from pyconsul_client.queries import Kind, Query, decode
from pyconsul_template.data.source import SCHEMES, redact_url
from pyconsul_template.data.vault_lookups import VaultQuery
from pyconsul_toolkit.vault.records import NO_CONTENT, Secret

_NO_CONTENT = "no content"


def response_names(query: Query) -> list[str]:
    """Return the names under which a query's result can be stored, the best first.

    Arguments can be secret. The first name has their digest, and the last omits them.
    """
    if isinstance(query, VaultQuery):
        name, arguments = (
            query.path,
            query.request.query + urlencode(query.request.arguments),
        )
    elif query.path.startswith(SCHEMES):
        name, arguments = redact_url(query.path), urlsplit(query.path).query
    else:
        return [f"{query.path}?{urlencode(query.params)}".removesuffix("?")]
    digest = hashlib.sha256(arguments.encode()).hexdigest()[:12]
    return [f"{name}#{digest}", name] if arguments else [name]


def encode_response(query: Query, data: Any) -> Any:
    """Convert a query's result to the JSON that its server sent."""
    if data is NO_CONTENT:
        return _NO_CONTENT
    is_pair = query.kind is Kind.KV_PAIR and data is not None
    response = json.loads(msgspec.json.encode([data] if is_pair else data))
    if isinstance(data, Secret) and decode_response(query, response).fields(
        str
    ) != data.fields(str):
        response["data"] = bytes(data.data).decode()  # A number such as 1.10.
    return response


def decode_response(query: Query, response: Any) -> Any:
    """Reverse ``encode_response``."""
    if response is None:
        return None
    body = json.dumps(response).encode()
    if not isinstance(query, VaultQuery):
        return decode(query, 200, body)
    if response == _NO_CONTENT:
        return NO_CONTENT
    secret = msgspec.json.decode(body, type=Secret)
    text = response.get("data")
    return (
        replace(secret, data=msgspec.Raw(text.encode()))
        if isinstance(text, str)
        else secret
    )
