"""Redirects for the URLs of Consul's UI that have no page here.

The tabs of services, instances and nodes are redirected by their own page modules.
"""

from __future__ import annotations

from pyconsul.ui.filters import STATES
from pyconsul.ui.page import PageRequest, Redirect
from pyconsul.ui.urls import unescape_segment

SETTINGS = ("setting", "settings")
"""The paths of Consul's settings page, which has no datacenter."""


def redirect_unknown(visit: PageRequest, path: str) -> Redirect | None:
    """Return the redirect for a path below the datacenter that matches no page."""
    match [unescape_segment(part) for part in path.split("/")]:
        case [*names, ""] if names and all(names):
            return Redirect(visit.link(*names) + visit.here().rstrip("?"))
        case ["overview", "server-status"]:
            return Redirect(visit.link("cluster"))
        case ["overview", _]:
            return Redirect(visit.link("overview"))
        case ["peers", name, "imported-services" | "exported-services" as tab]:
            return Redirect(f"{visit.link('peers', name)}#{tab}")
        case ["peers", name, "addresses"]:
            return Redirect(visit.link("peers", name))
        case ["acls", "auth-methods", name, "auth-method" | "binding-rules"]:
            return Redirect(visit.link("acls", "auth-methods", name))
        case ["routing-config", name]:
            return Redirect(visit.link("services", name, "routing"))
        case _:
            return None


def redirect_filters(visit: PageRequest, path: str) -> Redirect | None:
    """Translate the ``filter`` and ``status`` parameters of Consul's lists."""
    text, status = visit.query.get("filter"), visit.query.get("status")
    if path not in ("services", "nodes") or not (text or status):
        return None
    # A list here filters by one state, so several states show all rows.
    return Redirect(visit.link(path, q=text, state=status if status in STATES else ""))
