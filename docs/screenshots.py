"""Regenerate the web UI screenshots from the demo cluster.

Requires Debian's ``chromium`` and ``fonts-inter``; other fonts change the images.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE.parent / "demo"))

SHOTS = [
    ("overview", "overview", "light", 1280, 920),
    ("timeline", "changes", "light", 1280, 780),
    ("service", "services/payments", "dark", 1280, 860),
    ("nodes", "nodes", "light", 1280, 800),
    (
        "history",
        "kv/config/prod/checkout/settings.json/edit?do=history",
        "light",
        1280,
        830,
    ),
    ("routing", "services/payments/routing", "light", 1280, 640),
]
"""The name, URL path, colour scheme, width and height of each screenshot."""

FONTS = """<?xml version="1.0"?><!DOCTYPE fontconfig SYSTEM "fonts.dtd">
<fontconfig><dir>/usr/share/fonts</dir><cachedir>{0}</cachedir>
<match target="pattern"><test name="family"><string>system-ui</string></test>
<edit name="family" mode="assign" binding="strong"><string>Inter</string></edit></match>
</fontconfig>"""


def take(browser: Any, address: str, token: str) -> None:
    """Save all screenshots."""
    for name, path, scheme, width, height in SHOTS:
        page = browser.new_page(
            viewport={"width": width, "height": height}, color_scheme=scheme
        )
        cookie = {"name": "consul-ui-token", "value": token, "url": address}
        page.context.add_cookies([cookie])
        page.goto(f"{address}amsterdam/{path}")
        if page.locator(".live").count():
            page.get_by_text("Live", exact=True).wait_for()
        if name == "nodes":
            # The servers publish their coordinates some time after they start.
            page.locator(".atlas .passing").nth(21).wait_for(timeout=90_000)
        if name == "timeline":
            page.locator(".track").first.hover(position={"x": 680, "y": 8})
        target = HERE / "images" / f"ui-{name}.png"
        page.screenshot(path=target)
        page.close()
        print(f"{target.relative_to(HERE.parent)}: {target.stat().st_size // 1000} kB")


def main() -> None:
    """Start the demo cluster and take the screenshots."""
    from playwright.sync_api import sync_playwright
    from ui import shop
    from ui_data import toggle_check

    chromium = shutil.which("chromium") or shutil.which("chromium-headless-shell")
    if chromium is None:
        sys.exit("chromium is not installed: apt-get install chromium fonts-inter")
    with tempfile.TemporaryDirectory() as folder, shop() as api:
        fonts = Path(folder, "fonts.conf")
        fonts.write_text(FONTS.format(folder), "utf-8")
        with sync_playwright() as playwright:
            browser = playwright.chromium.launch(
                executable_path=chromium,
                args=["--no-sandbox", "--disable-gpu"],
                env={**os.environ, "FONTCONFIG_FILE": str(fonts)},
            )
            for step in range(4):
                toggle_check(api, step)
                time.sleep(1)
            take(browser, f"{api.url}/ui/", api.token)
            browser.close()


if __name__ == "__main__":
    main()
