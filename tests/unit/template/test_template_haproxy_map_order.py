"""Which changes of a map must wait for the configuration's backends."""

from pathlib import Path

import pytest

from pyconsul_template.actions.haproxy.loaded_files import might_name_new_backend
from pyconsul_template.actions.haproxy.routing import (
    Missing,
    compare,
    included_files,
    map_values,
    without_missing,
)

ROUTING = "use_backend %[hdr(host),map(/etc/hosts.map)]"
STORING = "http-request set-var(txn.b) path,map(hosts.map)"
KNOWN = "acl known path,map(hosts.map) -m found"
BY_VARIABLE = "use_backend %[var(txn.b)]"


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
        (f"{KNOWN}\n {ROUTING} if known", b"", b"a y", (True, True)),
        (f"{STORING} if {{ ssl_fc }}\n {BY_VARIABLE}", b"", b"a y", (True, True)),
        (
            f"{STORING}\n {BY_VARIABLE} if {{ var(txn.b) -m found }}",
            b"",
            b"a y",
            (True, True),
        ),
        (ROUTING, b"", b"a blog", (True, True)),
        (ROUTING, b"a typo", b"a typo\nb shop", (False, False)),
        ("use_backend be_%[path,map(hosts.map)]", b"", b"a x", (False, False)),
        (f"{ROUTING} if {{ path,map(hosts.map) -m found }}", b"", b"a y", (True, True)),
        (
            f"{ROUTING} # hosts.map\n acl a src -f a.hosts.map",
            b"",
            b"a y",
            (True, True),
        ),
        ('use_backend "%[path,map_beg(opt@hosts.map,x)]"', b"", b"a y", (True, True)),
    ],
)
def test_a_backend_is_missing_now_or_also_after_a_reload(use, old, new, expected):
    files = {Path("cfg"): f"frontend f\n {use}\nbackend written\n".encode()}
    found = compare(Path("hosts.map"), map_values(old, new), {b"shop", b"be_x"}, files)
    assert (bool(found.now), bool(found.after_reload)) == expected


@pytest.mark.parametrize(
    "use",
    [
        "",
        f"# {ROUTING}",
        BY_VARIABLE,
        f"{KNOWN}\n {ROUTING} if known\n http-request deny if !known",
        f"{ROUTING}\n http-request deny if {{ path,map(hosts.map) -m found }}",
        f"{STORING}\n {BY_VARIABLE}\n use_backend %[str(web_),concat(,txn.b)]",
        f"{STORING}\n {ROUTING}",
        f"{STORING}\n use_backend %[var(txn.b),lower]",
        f"{STORING}\n {BY_VARIABLE}\n acl gone var(txn.b,x) -m str gone",
        "use_backend %[path,map(hosts.map),map(colours.map)]",
        "use_backend %[path,map(hosts.map),lower]",
        "use_backend %[path,map(hosts.map)]_%[str(blue)]",
        "use_backend %[str(blue)]_%[path,map(hosts.map)]",
        "use_backend %[path,map(hosts.map)]${COLOUR}",
        "use_backend %[path,map_beg_key(hosts.map)]",
        "use_backend %[path,map(api-hosts.map)]",
        "use_backend %[path,map(hosts.map.old)]",
        "use_backend %[path,map(other.map)] if { path,map(hosts.map) -m found }",
        f"{ROUTING}\n http-request redirect prefix /%[path,map(hosts.map)]",
        f"{ROUTING}\n http-request deny unless {{ path -M -f /etc/hosts.map }}",
    ],
)
@pytest.mark.parametrize("is_rendered", [False, True])
def test_a_value_that_might_not_be_a_backend_is_never_missing(use, is_rendered):
    text = f"frontend f\n {use}\n".encode()
    files, loaded = ({Path("cfg"): text}, b"") if is_rendered else ({}, text)
    values = map_values(b"a shop", b"a blog")
    assert compare(Path("hosts.map"), values, {b"shop"}, files, loaded) == Missing()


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
    values, rule = map_values(old, new), ROUTING.encode()
    missing = compare(Path("hosts.map"), values, {b"x", b"y"}, {}, rule)
    assert without_missing(old, new, missing) == expected


def test_a_file_without_content_is_a_configuration_only_by_its_place(tmp_path):
    related = [tmp_path / n for n in ("main", "team.cfg", "new.pem", "other/team.cfg")]
    assert included_files(related, [tmp_path / "main"]) == {*related[:2]}
