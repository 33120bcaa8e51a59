"""The changes page: the timeline of a period, and each change in it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyconsul.calls.methods import rpc_acl
from pyconsul.types.timeline.records import Timeline
from pyconsul.ui.models.period import number_in
from pyconsul.ui.models.recent_changes import fold_changes
from pyconsul.ui.models.timeline import read_timeline
from pyconsul.ui.page import Outcome, Page, PageRequest, TemplateResponse

PAGE_CHANGES = 200
CATEGORIES = {
    "": "All",
    "health": "Health",
    "deployments": "Deployments",
    "kv": "KV",
    "elections": "Elections",
}
_MAX_AGE_S = 10.0


async def show(visit: PageRequest) -> Outcome:
    """Show the changes of all services or of one service."""
    service, category = visit.query.get("service"), visit.query.get("category")
    visit.max_age_s = _MAX_AGE_S
    timeline = await read_timeline(visit, service)
    page = Timeline()
    if not timeline.problem:
        page = await visit.read(
            "Internal.Timeline",
            follow=False,
            since=timeline.period.since,
            until=number_in(visit, "before") or timeline.period.until,
            service=service,
            category=category,
            limit=PAGE_CHANGES,
            shows_overrides=True,
        )

    def make() -> Mapping[str, Any]:
        return {
            "timeline": timeline,
            "feed": fold_changes(page.changes or (), bursts=False),
            "older": page.next_until,
            "categories": CATEGORIES,
            "category": category,
        }

    return TemplateResponse("changes.html", make)


PAGES = (Page("changes", show, acl=rpc_acl("Internal.Timeline")),)
