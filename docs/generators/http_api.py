"""The HTTP API reference: an overview and one page for each first path segment."""

from __future__ import annotations

from collections.abc import Iterator

from generators import filters
from generators.endpoints import Endpoint, endpoints, shared_parameters
from generators.text import anchor, code_list, page, rebase_links, table
from pyconsul.http.bodies import decoding
from pyconsul.http.bodies.decoding import Kind, ListOf, MapOf, Named, Shape

OVERVIEW = """
The agent serves the HTTP API on port 8500. Bodies are JSON unless an endpoint says
otherwise, and field names are case-insensitive. A field that is listed without a type
is a string, and each nested object has its own row. A duration is a string such as
`10s` or `1h30m`. [Compatibility with Consul](../../getting-started/compatibility.md)
lists the differences from Consul.

## Endpoints

{topics}

## Authentication

Send the ACL token in the `X-Consul-Token` header or as `Authorization: Bearer TOKEN`.
The `?token` parameter also works, but proxies often log URLs. A request without a token
uses the agent's default token, or else the
[anonymous token](../../how-to/secure/acls.md#anonymous-token).

Each endpoint lists the [ACL permission](../acl-rules.md) that it requires. "Filtered
by" means that the response omits the results for which the token lacks the permission.

## Examples

The examples read the agent's address and your token from the environment. Other
variables, such as `$SESSION_ID`, stand for values from your cluster.

```sh shown
export CONSUL_HTTP_ADDR=http://127.0.0.1:8500
export CONSUL_HTTP_TOKEN=your-token    # leave it empty if ACLs are disabled
```

## Shared parameters

If a parameter's description mentions no value, pass only its name, as in `?stale`. Every endpoint accepts `?pretty`, which indents the JSON response. Namespaces (`?ns`) and `?partition` are not supported. Each endpoint lists which of the following parameters it accepts.

{shared}

## Status codes

The body of an error response is a plain-text message.

| Status | Meaning |
|---|---|
| 400 | A parameter or the body is invalid. |
| 403 | The token is unknown or lacks a permission. |
| 404 | The path or the requested object does not exist. |
| 405 | The path does not support the HTTP method. |
| 413 | The body exceeds a [limit](../limits.md). |
| 429 | The client exceeded a rate or connection limit. |
| 500 | The request failed, for example with `No cluster leader`. As in Consul, some invalid requests also get this status. |
"""  # noqa: E501 (a table row)

_TITLES = {
    "acl": "ACLs",
    "config": "Config entries",
    "connect": "Intentions and CA",
    "coordinate": "Network coordinates",
    "debug": "Profiling",
    "discovery-chain": "Discovery chain",
    "event": "Events",
    "kv": "KV store",
    "kv-history": "KV history",
    "override": "Overrides",
    "peering": "Cluster peering",
    "query": "Prepared queries",
    "session": "Sessions",
    "snapshot": "Snapshots",
    "txn": "Transactions",
}
_INTROS = {
    "internal": "User interfaces use these endpoints. They are not a stable API."
}
_SAME_PAGE = {
    "overrides": "override",
    "peerings": "peering",
    "exported-services": "peering",
    "imported-services": "peering",
}
_FEATURES = {
    "blocking": "Blocking queries",
    "consistency": "Consistency modes",
    "cached": "Agent cache",
}
_TYPES = {
    decoding.STRING: "",
    decoding.ANY: "",
    decoding.BOOL: "boolean",
    decoding.INT: "integer",
    decoding.UINT: "integer",
    decoding.FLOAT: "number",
    decoding.BYTES: "base64",
    decoding.DURATION: "duration",
    decoding.LONG_DURATION: "duration",
    decoding.LOCK_DELAY: "duration",
    decoding.TIME: "RFC 3339 time",
}
_IGNORED_FIELDS = (
    *("CreateIndex", "CreateTime", "CreatedAt", "UpdatedAt", "Hash"),
    *("Precedence", "DefaultAddr", "DefaultPort"),
)
"""Bodies can contain these fields so that a client can send a response back."""
_TO_DOCS = "../../"


def pages() -> dict[str, str]:
    """Return the pages by their path in ``docs/``."""
    topics: dict[str, list[Endpoint]] = {}
    for endpoint in endpoints():
        topics.setdefault(topic_of(endpoint), []).append(endpoint)
    topics = {name: topics[name] for name in sorted(topics, key=_sort_key)}
    found = {"README": _overview(topics)}
    found |= {name: _topic_page(name, members) for name, members in topics.items()}
    return {f"reference/http-api/{name}.md": text for name, text in found.items()}


def topic_of(endpoint: Endpoint) -> str:
    """Return the name of the page that describes an endpoint."""
    segment = _first_segment(endpoint)
    return _SAME_PAGE.get(segment, segment)


def filters_page() -> str:
    """Return the page about filter expressions, which links to the endpoints."""
    users: dict[str, list[str]] = {}
    for one in endpoints():
        if one.filter:
            link = f"[`{one.path}`](http-api/{topic_of(one)}.md#{anchor(str(one))})"
            users.setdefault(one.filter, []).append(link)
    return filters.reference(users)


def _first_segment(endpoint: Endpoint) -> str:
    return endpoint.path.removeprefix("/v1").split("/")[1]


def _title(topic: str) -> str:
    return _TITLES.get(topic, topic.capitalize())


def _sort_key(topic: str) -> str:
    return _title(topic).lower()


def _overview(topics: dict[str, list[Endpoint]]) -> str:
    rows = [
        (
            f"[{_title(name)}]({name}.md)",
            code_list(sorted({_prefix(one) for one in members})),
        )
        for name, members in topics.items()
    ]
    shared = [
        (f"`{name}`", rebase_links(text, _TO_DOCS))
        for group in shared_parameters().values()
        for name, text in group.items()
    ]
    text = OVERVIEW.format(
        topics=table(("Topic", "Paths"), rows),
        shared=table(("Parameter", "Meaning"), shared),
    )
    return page("HTTP API", text)


def _prefix(endpoint: Endpoint) -> str:
    segment = _first_segment(endpoint)
    return endpoint.path.partition(segment)[0] + segment


def _topic_page(topic: str, members: list[Endpoint]) -> str:
    parts = [
        "The [overview](README.md) explains authentication, shared parameters and the "
        f"variables in the examples. {_INTROS.get(topic, '')}"
    ]
    bodies: dict[Shape, Endpoint] = {}
    for endpoint in members:
        parts += _section(endpoint, bodies)
    return page(f"{_title(topic)} API".replace("ACLs", "ACL"), *parts)


def _section(endpoint: Endpoint, bodies: dict[Shape, Endpoint]) -> Iterator[str]:
    yield f"## {endpoint}"
    yield rebase_links(endpoint.description, _TO_DOCS)
    supports = ["yes" if group in endpoint.shared else "no" for group in _FEATURES]
    if "hash" in endpoint.parameters:
        supports[0] = "by hash"
    yield table(
        ("ACL permission", *_FEATURES.values()), [(endpoint.permission, *supports)]
    )
    yield table(("Parameter", "Meaning"), _parameter_rows(endpoint))
    if endpoint.body is not None:
        first = bodies.setdefault(endpoint.body, endpoint)
        if first is endpoint:
            yield table(("Body object", "Fields"), _body_rows(endpoint.body, "", {}))
        else:
            yield f"The body is the same as for [`{first}`](#{anchor(str(first))})."
    yield f"```sh\n{endpoint.command()}\n```"
    if endpoint.status != 200:
        yield f"The response has status {endpoint.status}."


def _parameter_rows(endpoint: Endpoint) -> Iterator[tuple[str, str]]:
    for name, text in endpoint.parameters.items():
        yield f"`{name}`", rebase_links(text, _TO_DOCS)
    if endpoint.filter:
        target = f"../filters.md#{anchor(filters.title(endpoint.filter))}"
        yield "`filter`", f"A filter expression with [these selectors]({target})."
    groups = [group for group in endpoint.shared if group not in _FEATURES]
    if names := [name for group in groups for name in shared_parameters()[group]]:
        yield code_list(names), "See [shared parameters](README.md#shared-parameters)."


def _body_rows(
    shape: Shape, path: str, seen: dict[frozenset[str], str]
) -> Iterator[tuple[str, str]]:
    """Yield a row for an object, followed by the rows of the objects inside it."""
    label = f"`{path}`" if path else "Top level"
    first = seen.setdefault(frozenset(shape.fields), label)
    if first != label and len(shape.fields) > 3:
        yield label, f"The same fields as {first.replace('Top', 'the top')}"
        return
    cells: list[str] = []
    nested: dict[str, Shape] = {}
    for name, kind in shape.fields.items():
        type_name, inner = _json_type(kind)
        if type_name is not None and name not in _IGNORED_FIELDS:
            cells.append(f"`{name}` ({type_name})" if type_name else f"`{name}`")
            if inner is not None:
                nested[f"{path}.{name}".lstrip(".")] = inner
    yield label, ", ".join(cells)
    for inner_path, inner in nested.items():
        yield from _body_rows(inner, inner_path, seen)


def _json_type(kind: Kind) -> tuple[str | None, Shape | None]:
    """Return a validator's type name and the shape of its objects.

    The name is empty for a string, and ``None`` for a field that is not supported.
    """
    if isinstance(kind, Shape):
        return "object", kind
    if isinstance(kind, Named):
        return _json_type(kind._kind)
    if isinstance(kind, ListOf | MapOf):
        return "array" if isinstance(kind, ListOf) else "map", _json_type(kind._kind)[1]
    if kind.__qualname__.startswith(f"{decoding.unsupported.__name__}."):
        return None, None
    return _TYPES.get(kind, "object"), None
