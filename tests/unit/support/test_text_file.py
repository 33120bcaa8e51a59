"""Settings files as editors write them."""

from __future__ import annotations

import codecs
from pathlib import Path

import pytest

from pyconsul_client.errors import SettingsError
from pyconsul_support.system.text_file import decoded, read_text

TEXT = 'owner = "Müller"\nport = 1\n'


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        codecs.BOM_UTF8 + TEXT.replace("\n", "\r\n").encode(),
        TEXT.replace("\n", "\r").encode(),
        codecs.BOM_UTF16_LE + TEXT.encode("utf-16-le"),
        codecs.BOM_UTF16_BE + TEXT.replace("\n", "\r\n").encode("utf-16-be"),
    ],
)
def test_marks_and_ends_of_lines(data: bytes) -> None:
    assert decoded(data) == TEXT


def test_text_that_is_handed_on_keeps_its_ends_of_lines() -> None:
    assert decoded(codecs.BOM_UTF8 + b"a\r\n", keep_ends=True) == "a\r\n"


def test_a_code_page_is_guessed_where_it_can_be() -> None:
    with pytest.raises(ValueError, match="looks like Windows-1252"):
        decoded("Müller".encode("cp1252"))
    with pytest.raises(ValueError, match=r"as UTF-8$"):
        decoded("привет".encode("cp1251"))


def test_what_is_wrong_is_named(tmp_path: Path) -> None:
    path = tmp_path / "c.hcl"
    for data, words in (
        ("a\nb = 'ü'".encode("latin-1"), "not UTF-8: byte 0xfc in line 2; save"),
        (codecs.BOM_UTF16_LE + b"x", "invalid UTF-16"),
        ("a = 1".encode("utf-16-le"), "UTF-16 without a byte-order mark; save"),
        (b"12345", "larger than 4 bytes"),
    ):
        path.write_bytes(data)
        with pytest.raises(SettingsError) as caught:
            read_text(path, 4 if data.isdigit() else 100)
        assert str(caught.value).startswith(f"{path}: {words}")
    with pytest.raises(SettingsError, match=r"none\.hcl: no such file"):
        read_text(tmp_path / "none.hcl")
    assert decoded("ü".encode("latin-1"), "replace") == "\ufffd"
