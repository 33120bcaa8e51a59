"""Keys and locks of the web UI in a real browser: nobody overwrites anybody."""

from __future__ import annotations

import json
from base64 import b64encode
from typing import Any
from urllib.parse import quote
from urllib.request import Request, urlopen

import pytest
from ui_browser import browser, inspect, needs_chromium, shop

__all__ = ["browser", "shop"]

pytestmark = needs_chromium

ODD = ["<b>x", "a/b?c#d", "%2F", "עברית/x", "x" * 200, "edit", "/", "%/create"]


@pytest.mark.parametrize(
    "address",
    [
        "kv",
        "kv/config/prod/checkout/features.json/edit",
        "kv/config/prod/checkout/features.json/edit?do=edit",
        "kv/locks/?do=delete",
        "sessions",
    ],
)
def test_a_page(browser: Any, shop: str, address: str) -> None:
    inspect(browser, shop + address)


def put(shop: str, **values: bytes) -> None:
    """Write keys as they are, whatever their names."""
    operations = [
        {"KV": {"Verb": "set", "Key": key, "Value": b64encode(value).decode()}}
        for key, value in values.items()
    ]
    body = json.dumps(operations).encode()
    address = shop.replace("ui/dc1/", "v1/txn")
    urlopen(Request(address, body, method="PUT")).close()


def value(shop: str, key: str) -> bytes:
    with urlopen(shop.replace("ui/dc1/", f"v1/kv/{quote(key)}?raw")) as answer:
        return answer.read()


def test_two_edit_one_key_and_the_second_does_not_win(browser: Any, shop: str) -> None:
    put(shop, **{"t/k": b"one\r\ntwo\r\nthree\r\nfour\r\n"})
    plain = browser.new_context(java_script_enabled=False)
    first, second = plain.new_page(), browser.new_page()
    for page in (first, second):
        page.goto(f"{shop}kv/t/k/edit?do=edit")
    first.fill("textarea", "ONE\ntwo\nthree\nfour\n")
    first.get_by_role("button", name="Save", exact=True).click()
    first.get_by_text("Saved.").wait_for()
    second.get_by_text("This key was just changed by another client").wait_for()
    second.fill("textarea", "one\ntwo\nthree\nFOUR\n")
    second.get_by_role("button", name="Save", exact=True).click()
    second.get_by_text("Not saved: another client changed this key").wait_for()
    assert value(shop, "t/k") == b"ONE\r\ntwo\r\nthree\r\nfour\r\n"
    second.get_by_role("button", name="Merge edits").click()
    second.get_by_text("Saved.").wait_for()
    assert value(shop, "t/k") == b"ONE\r\ntwo\r\nthree\r\nFOUR\r\n"
    second.get_by_role("button", name="Undo").click()
    second.get_by_text("The change was undone").wait_for()
    assert value(shop, "t/k") == b"ONE\r\ntwo\r\nthree\r\nfour\r\n"
    first.get_by_role("button", name="Undo").click()
    first.get_by_text("Another client changed t/k").wait_for()
    plain.close()
    second.close()


def test_a_folder_of_odd_names_goes_and_comes_back(browser: Any, shop: str) -> None:
    names = [f"odd/{name}" for name in ODD]
    everything = {name: bytes([0, 255, at]) for at, name in enumerate(names)}
    put(shop, **everything)
    context = browser.new_context(java_script_enabled=False)
    page = context.new_page()
    page.goto(f"{shop}kv/odd/")
    links = page.locator(".keylist th a")
    found = links.evaluate_all("links => links.map(link => link.href)")
    assert len(found) == len(ODD)
    for address in found:
        assert "binary, 3 B" in context.request.get(address).text()
    with page.expect_download() as export:
        page.get_by_role("link", name="Export").click()
    exported = {one["key"] for one in json.loads(export.value.path().read_bytes())}
    assert exported == set(names)
    page.get_by_role("link", name="Copy or move…").click()
    page.get_by_label("New name").fill("even")
    page.get_by_role("button", name="Move").click()
    page.get_by_text("Moved 8 keys in odd/ to even/").wait_for()
    page.get_by_role("link", name="Delete…").click()
    page.get_by_label("To delete all keys").fill("odd")
    page.get_by_role("button", name="Delete 8 keys").click()
    page.get_by_text("To delete all keys, type “even”").wait_for()
    page.get_by_label("To delete all keys").fill("even")
    page.get_by_role("button", name="Delete 8 keys").click()
    page.get_by_text("Deleted 8 keys in even/").wait_for()
    page.goto(f"{shop}kv/?do=import")
    page.get_by_label("File").set_input_files(export.value.path())
    page.get_by_role("button", name="Preview changes").click()
    page.get_by_role("button", name="Import 8 keys").click()
    page.get_by_text("Imported 8 keys").wait_for()
    address = shop.replace("ui/dc1/", "v1/kv/odd/?recurse")
    with urlopen(address) as answer:
        stored = {one["Key"]: one["Value"] for one in json.loads(answer.read())}
    assert stored == {
        name: b64encode(value).decode() for name, value in everything.items()
    }
    context.close()


def test_who_ends_a_session_is_told_what_it_frees(browser: Any, shop: str) -> None:
    page = browser.new_page()
    page.goto(f"{shop}kv/locks/postgres/primary/edit?do=edit")
    page.fill("textarea", "me")
    page.get_by_role("button", name="Save", exact=True).click()
    page.get_by_text("Not saved yet: the key is locked").wait_for()
    page.goto(f"{shop}sessions")
    page.get_by_role("link", name="Destroy… postgres primary").click()
    page.get_by_role("link", name="locks/postgres/primary").wait_for()
    page.get_by_role("button", name="Destroy session").click()
    page.get_by_text("1 lock released").wait_for()
    page.get_by_text("1 session, 1 locked key").wait_for()
    page.close()


def test_a_deleted_prefix_is_restored_from_its_history(browser, shop):
    api = shop.replace("ui/dc1/", "v1/")
    urlopen(Request(f"{api}kv-history/prefix/undo/", method="PUT")).close()
    put(shop, **{"undo/port": b"80", "undo/password": b"hunter2"})
    put(shop, **{"undo/port": b"8080"})
    urlopen(Request(f"{api}kv/undo/?recurse", method="DELETE")).close()
    page = browser.new_page()
    page.goto(f"{shop}kv/undo/")
    page.get_by_role("link", name="History").click()
    assert "hunter2" not in page.content()
    inspect(browser, page.url)
    page.get_by_role("link", name="Undo from here").first.click()
    assert "hunter2" not in page.content()
    inspect(browser, page.url)
    put(shop, **{"undo/late": b"1"})
    page.get_by_role("button", name="Roll back").click()
    page.get_by_text("A key changed after the preview").wait_for()
    assert value(shop, "undo/late") == b"1"
    page.get_by_role("button", name="Roll back").click()
    page.get_by_text("Rolled back: 2 written, 1 deleted").wait_for()
    assert value(shop, "undo/port") == b"8080"
    page.goto(f"{shop}kv/undo/port/edit?do=history")
    page.get_by_role("link", name="Restore").last.click()
    page.get_by_role("button", name="Roll back").click()
    page.get_by_text("Rolled back: 1 written").wait_for()
    assert value(shop, "undo/port") == b"80"
    page.goto(f"{shop}kv/locks/?do=history")
    page.get_by_text("kv history -enable").wait_for()
    page.close()


def test_a_rollback_changes_a_locked_key_only_if_it_is_forced(browser, shop):
    def call(path, body=None):
        request = Request(shop.replace("ui/dc1/", f"v1/{path}"), body, method="PUT")
        with urlopen(request) as response:
            return json.load(response)

    call("kv-history/prefix/held/")
    put(shop, **{"held/lock": b"free", "held/plain": b"old"})
    session = call("session/create")["ID"]
    assert call(f"kv/held/lock?acquire={session}", b"taken")
    put(shop, **{"held/plain": b"new"})
    page = browser.new_page()
    page.goto(f"{shop}kv/held/?do=history")
    page.get_by_role("link", name="Undo from here").nth(1).click()
    force, preview = page.get_by_label("keys that a session holds"), page.url
    assert not force.is_checked()
    page.get_by_role("button", name="Roll back").click()
    page.get_by_text("1 left unchanged because a session holds or held them").wait_for()
    assert (value(shop, "held/lock"), value(shop, "held/plain")) == (b"taken", b"old")
    page.goto(preview)
    force.check()
    page.get_by_role("button", name="Roll back").click()
    page.get_by_text("Rolled back: 1 written, 0 deleted, 0 skipped.").wait_for()
    assert value(shop, "held/lock") == b"free"
    call(f"session/destroy/{session}")
    page.close()


def test_an_edit_keeps_a_ttl_until_it_is_cleared(browser, shop):
    page = browser.new_page()
    page.goto(f"{shop}kv/create")
    page.get_by_label("Name").fill("temporary")
    page.get_by_label("TTL").fill("90m")
    page.get_by_role("button", name="Create").click()
    for field, text in ("textarea", "new"), ("#ttl", ""):
        page.get_by_text("TTL 1h30m0s, expires at").wait_for()
        page.get_by_role("link", name="Edit").click()
        page.fill(field, text)
        page.get_by_role("button", name="Save", exact=True).click()
        page.get_by_text("Saved.").wait_for()
    assert "expires at" not in page.content()
    page.close()
