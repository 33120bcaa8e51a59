"""Each guide that changes a running cluster runs under traffic in `make test-hosts`."""

import re

from typed_docs import ROOT

EXEMPT = {
    "operate/consul-helm-chart.md": "make test-pods runs it under traffic",
    "operate/docker.md": "starts new containers; make test-image runs it",
    "operate/doctor.md": "only reads",
    "operate/federation.md": "starts new agents; second-datacenter.md adds a real one",
    "operate/monitoring.md": "configures the programs that read metrics and logs",
    "operate/timeline.md": "only reads",
    "operate/troubleshooting.md": "inspects and repairs what has already failed",
    "operate/web-ui.md": "describes the pages",
    "operate/windows.md": "installs a new agent; make test-windows runs it",
    "secure/security-model.md": "has no commands",
}


def covered_pages():
    """Return the pages that a host test passes to ``procedure`` as a literal."""
    tests = (path.read_text("utf-8") for path in ROOT.glob("tests/hosts/check_*.py"))
    return set(re.findall(r'\.procedure\(\s*"([^"]+)"', "".join(tests)))


def test_each_page_is_run_under_traffic_or_changes_no_running_cluster():
    guides = ROOT / "docs/how-to"
    pages = {
        path.relative_to(guides).as_posix()
        for group in ("operate", "secure")
        for path in (guides / group).rglob("*.md")
        if path.name != "README.md"
    }
    assert pages - covered_pages() == EXEMPT.keys(), (
        "Run the page's blocks in `with dc.procedure(PAGE, SECTION)` in tests/hosts, "
        "or say in EXEMPT why it needs no such test."
    )
