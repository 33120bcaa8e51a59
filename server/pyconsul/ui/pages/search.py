"""The global search page, which finds resources of all kinds by name."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from heapq import nsmallest
from typing import Any

from pyconsul.acl.permissions import requires
from pyconsul.types.acl import (
    ACLAuthMethodListStub,
    ACLPolicyListStub,
    ACLRole,
    ACLTokenListStub,
)
from pyconsul.types.intentions import Intentions
from pyconsul.types.messages import Row
from pyconsul.ui.editors.acl_records import token_label
from pyconsul.ui.page import Outcome, Page, PageRequest, TemplateResponse

SHOWN = 20
"""Maximum results shown per resource kind. The rest are only counted."""

SearchHit = tuple[str, str, str]
"""A search result: its display name, its URL and a detail text."""
Describe = Callable[[str], tuple[str, str]]
_AclPlaces = dict[str, dict[str, tuple[str, str]]]
"""The searchable ACL records, as ``{type: {name: (URL, detail text)}}``."""


@dataclass(frozen=True, slots=True)
class ResultGroup:
    """The search results for one resource type, such as services.

    ``more`` is the URL of that type's list page, filtered by the search text.
    """

    kind: str
    places: Sequence[SearchHit]
    count: int
    more: str = ""


def best_matches(names: Iterable[str], words: Sequence[str]) -> tuple[list[str], int]:
    """Return the top-ranked names that contain all search words, and the match count.

    Names that equal the first word rank first, then names that start with it, then the
    rest. Shorter names break ties. At most ``SHOWN`` names are returned.
    """
    first = words[0]
    matches = [name for name in names if all(word in name.casefold() for word in words)]

    def order(name: str) -> tuple[int, int, str]:
        folded = name.casefold()
        way = 0 if folded == first else 1 if folded.startswith(first) else 2
        return way, len(name), name

    return nsmallest(SHOWN, matches, key=order), len(matches)


async def show(visit: PageRequest) -> Outcome:
    """Search the names of all resources that the token can read."""
    text = visit.query.get("q").strip()
    words = text.casefold().split()
    if not words:
        return TemplateResponse("search.html", lambda: {"text": text, "found": ()})
    services: dict[str, list[str]] = await visit.read_or({}, "Catalog.ListServices")
    nodes: list[Row] = await visit.read_or([], "Catalog.ListNodes")
    keys: Sequence[str] = await visit.read_or([], "KVS.ListKeys")
    entries: list[Row] = await visit.read_or([], "ConfigEntry.List")
    rules = await visit.read_or(Intentions(), "Intention.List")
    access = await _acl_records(visit) if visit.options.acl_enabled else None
    datacenters: list[str] = await visit.read_or([], "Catalog.ListDatacenters")

    def make() -> Mapping[str, Any]:
        link, groups = visit.link, list[ResultGroup]()

        def add(
            kind: str, names: Iterable[str], place: Describe, more: str = ""
        ) -> None:
            """Add the matches for one resource type, such as services, to the search
            results.

            ``kind`` is the resource type and ``names`` lists the names to search.
            ``place`` is a function that returns a name's URL and detail text, and is
            called only for the names that are shown. ``more`` is the URL of the page
            that lists all matches.
            """
            matches, count = best_matches(names, words)
            if matches:
                shown = [(name, *place(name)) for name in matches]
                groups.append(ResultGroup(kind, shown, count, more))

        def of_key(name: str) -> tuple[str, str]:
            return link("kv", rest=name) + ("" if name[-1:] == "/" else "/edit"), ""

        def of_rule(name: str) -> tuple[str, str]:
            rule = pairs[name]
            address = link("intentions", rule.source_name, rule.destination_name)
            return address, "some requests" if rule.is_l7 else rule.action

        pairs = {
            f"{_label(rule.source_name)} to {_label(rule.destination_name)}": rule
            for rule in rules.intentions
            if not rule.source_peer
        }
        addresses = {row.record.node: row.record.address for row in nodes}
        kinds = [f"{row.record.kind}/{row.record.name}" for row in entries]
        add(
            "Services",
            services,
            lambda name: (link("services", name), ""),
            link("services", q=text),
        )
        add(
            "Nodes",
            addresses,
            lambda name: (link("nodes", name), addresses[name]),
            link("nodes", q=text),
        )
        add("Key/Value", keys, of_key)
        add("Intentions", pairs, of_rule, link("intentions", q=text))
        add(
            "Config entries",
            kinds,
            lambda name: (link("config", *name.split("/", 1)), ""),
            link("config", q=text),
        )
        for kind, places in access().items() if access else ():
            add(kind, places, places.__getitem__)
        add(
            "Datacenters",
            datacenters,
            lambda name: (f"{visit.root}{name}/overview", ""),
        )
        groups.sort(key=lambda group: not _is_exact(group, text))
        return {"text": text, "found": groups}

    return TemplateResponse("search.html", make)


def _label(service: str) -> str:
    return "every service" if service == "*" else service


def _is_exact(group: ResultGroup, text: str) -> bool:
    return group.places[0][0].casefold() == text.casefold()


async def _acl_records(visit: PageRequest) -> Callable[[], _AclPlaces]:
    """Read the ACL records, and return a function for the UI's worker thread."""
    tokens: list[ACLTokenListStub] = await visit.read_or(
        [], "ACL.TokenList", include_local=True, include_global=True
    )
    policies: list[ACLPolicyListStub] = await visit.read_or([], "ACL.PolicyList")
    roles: list[ACLRole] = await visit.read_or([], "ACL.RoleList")
    methods: list[ACLAuthMethodListStub] = await visit.read_or([], "ACL.AuthMethodList")
    return partial(_acl_places, visit, tokens, policies, roles, methods)


def _acl_places(
    visit: PageRequest,
    tokens: Sequence[ACLTokenListStub],
    policies: Sequence[ACLPolicyListStub],
    roles: Sequence[ACLRole],
    methods: Sequence[ACLAuthMethodListStub],
) -> _AclPlaces:
    def link(kind: str, name: str) -> str:
        return visit.link("acls", kind, name)

    # Tokens can share a description, so append the accessor ID to duplicates.
    name_counts = Counter(map(token_label, tokens))
    return {
        "Tokens": {
            token_label(token)
            + (
                f" ({token.accessor_id})" if name_counts[token_label(token)] > 1 else ""
            ): (
                link("tokens", token.accessor_id),
                token.accessor_id[:8],
            )
            for token in tokens
        },
        "Policies": {
            policy.name: (link("policies", policy.id), policy.description)
            for policy in policies
        },
        "Roles": {
            role.name: (link("roles", role.id), role.description) for role in roles
        },
        "Auth methods": {
            method.name: (link("auth-methods", method.name), method.description)
            for method in methods
        },
    }


PAGES = (
    Page(
        "search",
        show,
        live=False,
        acl=requires(
            conditional="service:read node:read key:read intention:read acl:read",
            note="results are filtered by the type of record",
        ),
    ),
)
