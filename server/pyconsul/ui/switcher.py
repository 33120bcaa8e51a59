"""The datacenter switcher in the header of every page."""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import quote

from pyconsul.ui.page import Page, PageRequest
from pyconsul.ui.urls import query, segment

PARENT_PAGES = {
    "nodes/{}": "nodes",
    "overrides/{}/delete": "overrides",
    "overrides/{}/drain": "overrides",
    "services/{}/instances/{}/{}": "services/{}",
    "sessions/{}": "sessions",
}
"""Maps a page about one node, instance or session to the page to open instead.

That object exists in only one datacenter, so a switch opens its parent page.
"""

_KEPT_PARAMETERS = ("q", "state", "sort", "deep", "source", "destination")
"""The query parameters that a datacenter switch keeps, which are the list filters.

Other parameters refer to one datacenter's data or reveal a secret.
"""


async def datacenters(visit: PageRequest) -> Sequence[str] | None:
    """Return the sorted names of all datacenters, or ``None`` if they are unknown.

    The request always goes to the agent's own datacenter. The datacenter menu therefore
    still works while the user is viewing an unreachable datacenter.
    """
    with visit.apart():
        names: Sequence[str] | None = await visit.read_or(
            None,
            "Catalog.ListDatacenters",
            datacenter=visit.options.datacenter,
            follow=False,
        )
    return None if names is None else sorted(names)


def switch_url(page: Page | None, visit: PageRequest, datacenter: str) -> str:
    """Return the relative URL of the current page's counterpart in ``datacenter``."""
    start = f"{visit.root}{segment(datacenter)}/"
    own, _, rest = visit.path.partition("/")
    if page is None or own != visit.datacenter:
        return f"{start}overview"
    if parent := PARENT_PAGES.get(page.path):
        return start + parent.format(*map(segment, visit.names))
    kept = query({name: visit.query.get(name) for name in _KEPT_PARAMETERS})
    return start + quote(rest, errors="surrogateescape") + kept.removesuffix("?")
