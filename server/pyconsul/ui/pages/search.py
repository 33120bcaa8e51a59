"""One search for anything that has a name."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from heapq import nsmallest
from typing import Any

from pyconsul.types.acl import (
    ACLAuthMethodListStub,
    ACLPolicyListStub,
    ACLRole,
    ACLRoleListRequest,
    ACLTokenListRequest,
    ACLTokenListStub,
)
from pyconsul.types.config_entries import ConfigEntryQuery
from pyconsul.types.intentions import IntentionListRequest, Intentions
from pyconsul.types.messages import EmptyRequest, KeyListRequest, Row
from pyconsul.ui.editors.acl_records import called
from pyconsul.ui.page import Outcome, Page, PageRequest, TemplateResponse

SHOWN = 20
"""Names of each kind; the rest is counted."""

Place = tuple[str, str, str]
"""A name as people see it, its address, and what else to say."""
Describe = Callable[[str], tuple[str, str]]


@dataclass(frozen=True, slots=True)
class Found:
    """What fits of one kind; ``more`` leads to a list that can be filtered, too."""

    kind: str
    places: Sequence[Place]
    count: int
    more: str = ""


def best(names: Iterable[str], words: Sequence[str]) -> tuple[list[str], int]:
    """Return the best of the names with all words, and how many these are.

    A name that is the word goes before one that begins with it, and that before all
    others; then short ones come first.
    """
    first = words[0]
    found = [name for name in names if all(word in name.casefold() for word in words)]

    def order(name: str) -> tuple[int, int, str]:
        folded = name.casefold()
        way = 0 if folded == first else 1 if folded.startswith(first) else 2
        return way, len(name), name

    return nsmallest(SHOWN, found, key=order), len(found)


async def view(visit: PageRequest) -> Outcome:
    """Look in everything that the token may read."""
    text = visit.query.get("q").strip()
    words = text.casefold().split()
    if not words:
        return TemplateResponse("search.html", lambda: {"text": text, "found": ()})
    services: dict[str, list[str]] = await visit.read_or({}, "Catalog.ListServices")
    nodes: list[Row] = await visit.read_or([], "Catalog.ListNodes")
    keys: Sequence[str] = await visit.read_or([], "KVS.ListKeys", KeyListRequest)
    entries: list[Row] = await visit.read_or([], "ConfigEntry.List", ConfigEntryQuery)
    rules = await visit.read_or(Intentions(), "Intention.List", IntentionListRequest)
    access = await _access(visit) if visit.options.acl_enabled else {}
    datacenters: list[str] = await visit.read_or(
        [], "Catalog.ListDatacenters", EmptyRequest
    )

    def make() -> Mapping[str, Any]:
        link, found = visit.link, list[Found]()

        def add(
            kind: str, names: Iterable[str], place: Describe, more: str = ""
        ) -> None:
            """Only what is shown gets an address: there may be very many names."""
            fitting, count = best(names, words)
            if fitting:
                shown = [(name, *place(name)) for name in fitting]
                found.append(Found(kind, shown, count, more))

        def of_key(name: str) -> tuple[str, str]:
            return link("kv", rest=name) + ("" if name[-1:] == "/" else "/edit"), ""

        def of_rule(name: str) -> tuple[str, str]:
            one = pairs[name]
            address = link("intentions", one.source_name, one.destination_name)
            return address, "some requests" if one.permissions else one.action

        pairs = {
            f"{_every(one.source_name)} to {_every(one.destination_name)}": one
            for one in rules.intentions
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
        add("Keys", keys, of_key)
        add("Intentions", pairs, of_rule, link("intentions", q=text))
        add(
            "Config entries",
            kinds,
            lambda name: (link("config", *name.split("/", 1)), ""),
            link("config", q=text),
        )
        for kind, places in access.items():
            add(kind, places, places.__getitem__)
        add(
            "Datacenters",
            datacenters,
            lambda name: (f"{visit.root}{name}/overview", ""),
        )
        found.sort(key=lambda one: not _is_exact(one, text))
        return {"text": text, "found": found}

    return TemplateResponse("search.html", make)


def _every(service: str) -> str:
    return "every service" if service == "*" else service


def _is_exact(found: Found, text: str) -> bool:
    return found.places[0][0].casefold() == text.casefold()


async def _access(visit: PageRequest) -> dict[str, dict[str, tuple[str, str]]]:
    """Return tokens, policies and the like; nothing to who may not read them."""
    tokens: list[ACLTokenListStub] = await visit.read_or(
        [],
        "ACL.TokenList",
        ACLTokenListRequest,
        include_local=True,
        include_global=True,
    )
    policies: list[ACLPolicyListStub] = await visit.read_or([], "ACL.PolicyList")
    roles: list[ACLRole] = await visit.read_or([], "ACL.RoleList", ACLRoleListRequest)
    methods: list[ACLAuthMethodListStub] = await visit.read_or([], "ACL.AuthMethodList")

    def link(kind: str, name: str) -> str:
        return visit.link("acls", kind, name)

    # Several tokens may have one description: each is found.
    often = Counter(map(called, tokens))
    return {
        "Tokens": {
            called(one) + (f" ({one.accessor_id})" if often[called(one)] > 1 else ""): (
                link("tokens", one.accessor_id),
                one.accessor_id[:8],
            )
            for one in tokens
        },
        "Policies": {
            one.name: (link("policies", one.id), one.description) for one in policies
        },
        "Roles": {one.name: (link("roles", one.id), one.description) for one in roles},
        "Auth methods": {
            one.name: (link("auth-methods", one.name), one.description)
            for one in methods
        },
    }


PAGES = (Page("search", view, live=False),)
