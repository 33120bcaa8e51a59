"""What pages are made of: addresses, forms, tables."""

from __future__ import annotations

import pytest

from pyconsul.http.routing import clean_path, decode_path, parse_query
from pyconsul.types.errors import BadRequestError
from pyconsul.ui.forms import read_form
from pyconsul.ui.tables import ROWS, table
from pyconsul.ui.urls import escape_path, relative_root, segment, unescape_segment

NAMES = [
    "web",
    "a/b?c#d",
    "%2F",
    "%",
    "",
    ".",
    "..",
    "a b",
    "é\u202ex",
    "\x01",
    "x" * 200,
]


@pytest.mark.parametrize("name", NAMES)
def test_a_name_comes_back_out_of_an_address(name: str) -> None:
    path = decode_path(b"/ui/dc1/services/" + segment(name).encode())
    assert path.isprintable()
    assert clean_path(path) == path
    assert unescape_segment(path.split("/")[4]) == name
    assert path.count("/") == 4


@pytest.mark.parametrize("key", ["a", "a/", "a//b", "/a", "", "a/../b", "a/%/b c/d?"])
def test_a_key_comes_back_out_of_an_address(key: str) -> None:
    path = decode_path(b"/ui/dc1/kv/" + escape_path(key).encode())
    assert clean_path(path) == path
    assert "/".join(unescape_segment(part) for part in path.split("/")[4:]) == key


def test_the_way_up() -> None:
    assert [
        relative_root(path) for path in ("log-in.html", "dc1/services", "dc1/kv/a/")
    ] == [
        "./",
        "../",
        "../../../",
    ]


def test_forms_keep_fields_and_bytes() -> None:
    form = read_form("application/x-www-form-urlencoded", b"a=1&a=2&b=%C3%A9+x")
    assert (form.all("a"), form.get("b"), form.get("c")) == (["1", "2"], "é x", "")
    data = b"\r\n\x00\xff--B\r\n"
    body = (
        b'--B\r\nContent-Disposition: form-data; name="n"\r\n\r\nv\r\n'
        b'--B\r\nContent-Disposition: form-data; name="f"; filename=""\r\n'
        b"Content-Type: application/octet-stream\r\n\r\n" + data + b"\r\n--B--\r\n"
    )
    form = read_form("multipart/form-data; boundary=B", body)
    assert (form.get("n"), form.files) == ("v", {"f": data})
    for kind in ("text/plain", "multipart/form-data", ""):
        with pytest.raises(BadRequestError):
            read_form(kind, b"a=1")


def test_tables_filter_sort_and_turn_pages() -> None:
    rows = [(f"app-{n:03}", "critical" if n % 10 else "passing") for n in range(300)]

    def shown(query: str):
        return table(
            rows,
            parse_query(query.encode()),
            names=lambda one: (one[0],),
            sorts={"name": lambda one: one[0]},
            facts={"tag": lambda one: (one[0][-1],)},
            meta=lambda one: [("Zone", one[1])],
            state=lambda one: one[1],
        )

    assert (len(shown("").rows), shown("").pages) == (ROWS, 2)
    assert shown("page=2&sort=-name").rows[-1][0] == "app-000"
    assert shown("page=99").page == 2
    found = shown("state=critical&q=APP-+tag:1")
    assert (found.found, found.counts["passing"], found.total) == (30, 0, 300)
    assert shown("q=zone:pass+app").found == 30
    assert not shown("q=zone:x").rows
