"""Pages about the mesh, the servers and the search in a real browser.

A file of their own, as each file has a worker of its own.
"""

from __future__ import annotations

from typing import Any

import pytest
from ui_browser import browser, inspect, needs_chromium, shop

__all__ = ["browser", "shop"]

pytestmark = needs_chromium


@pytest.mark.parametrize(
    "address",
    [
        "intentions?source=web&destination=payments",
        "intentions/checkout/payments",
        "services/payments/routing",
        "config",
        "config/service-router/payments",
        "cluster",
        "cluster/datacenters",
        "search?q=pay",
    ],
)
def test_a_page(browser: Any, shop: str, address: str) -> None:
    inspect(browser, shop + address)
