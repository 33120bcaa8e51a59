"""Maps as files: every service is there, also in circles, and text stays text."""

from __future__ import annotations

from xml.etree import ElementTree

from pyconsul.ui.models.map_export import ServiceStatus, services_svg, services_text

SVG = "{http://www.w3.org/2000/svg}"
WELL = ServiceStatus("passing", "1 passing")


def test_callers_stand_left_of_whom_they_call() -> None:
    calls = {"web": ["a<b", "db"], "a<b": ["db", "web"], "db": ["db"]}
    spots = dict.fromkeys(("web", "a<b", "db", "alone"), WELL)
    text = services_svg(spots, calls, frozenset({("web", "db")}))
    root = ElementTree.fromstring(text)
    texts = {one.text: int(one.get("x", "")) for one in root.iter(f"{SVG}text")}
    assert texts["a<b"] < texts["db"] or texts["web"] < texts["db"]
    assert "without declared calls: alone" in texts
    titles = {one.text for one in root.iter(f"{SVG}title")}
    assert "web calls db, which is denied" in titles
    assert len(list(root.iter(f"{SVG}rect"))) == 3
    lines = services_text(spots, calls, frozenset({("web", "db")})).splitlines()
    assert "  └─ db  1 passing  denied" in lines
    assert ElementTree.fromstring(services_svg({"x": WELL}, {})) is not None
