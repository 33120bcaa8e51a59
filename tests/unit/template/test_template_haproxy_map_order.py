"""Which changes of a map must wait for the configuration's backends."""

from pathlib import Path

import pytest

from pyconsul_template.actions.haproxy.loaded_files import might_name_new_backend
from pyconsul_template.actions.haproxy.routing import (
    compare,
    map_values,
    without_missing,
)

ROUTING = "use_backend %[hdr(host),map(/etc/hosts.map)]"


@pytest.mark.parametrize(
    ("use", "new", "expected"),
    [
        (ROUTING, b"a shop\nb blog\n", True),
        (ROUTING, b"a shop\nb shop\n", False),
        (ROUTING, b"# new host\n", False),
        ("http-request set-var(txn.b) path,map(hosts.map)", b"a blog\n", True),
        ("http-request set-header x %[path,map(hosts.map)]", b"a blog\n", False),
        ("backend shop", b"a blog\n", True),
    ],
)
def test_only_a_new_value_for_routing_waits(tmp_path, use, new, expected):
    (config := tmp_path / "haproxy.cfg").write_text(f"frontend f\n  {use}\n")
    files = [config, tmp_path / "missing.cfg"]
    path = tmp_path / "hosts.map"
    assert might_name_new_backend(path, b"a shop\n", new, files) == expected


@pytest.mark.parametrize(
    ("use", "old", "new", "expected"),
    [
        (ROUTING, b"", b"a shop", (False, False)),
        (ROUTING, b"", b"a written", (True, False)),
        (ROUTING, b"", b"a blog", (True, True)),
        (ROUTING, b"a typo", b"a typo\nb shop", (False, False)),
        ("use_backend be_%[path,map(hosts.map)]", b"", b"a x", (False, False)),
        ("use_backend be_%[var(txn.b)]", b"a x", b"a y", (True, True)),
        ("", b"a shop", b"a blog", (True, True)),
        ("http-request set-var(txn.n) src,map(hosts.map)", b"", b"a 9", (False, False)),
    ],
)
def test_a_backend_is_missing_now_or_also_after_a_reload(use, old, new, expected):
    files = {Path("cfg"): f"frontend f\n {use}\nbackend written\n".encode()}
    found = compare(Path("hosts.map"), map_values(old, new), {b"shop", b"be_x"}, files)
    assert (bool(found.now), bool(found.after_reload)) == expected


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (b"a x\nc x\n", b"# c\nb later\na y\n", b"# c\na y\n"),
        (b"a x", b"a later\nb y", b"a x\nb y"),
        (b"a x\n", b"a later\na x\n", b"a x\n"),
        (b"a x\na y\n", b"a later\n", b"a x\n"),
        (b"a removed\nb x\n", b"a later\nb x\n", b"b x\n"),
    ],
)
def test_only_the_entries_of_a_missing_backend_are_withheld(old, new, expected):
    missing = compare(Path("hosts.map"), map_values(old, new), {b"x", b"y"}, {})
    assert without_missing(old, new, missing) == expected
