"""Templates as editors save them, in both languages."""

from __future__ import annotations

import codecs
from pathlib import Path

import pytest
from template_fakes import FakeViews

from pyconsul_template.data.source import Source
from pyconsul_template.errors import TemplateError
from pyconsul_template.languages import open_template
from pyconsul_template.settings.plans import TemplateSource


def render(path: Path) -> bytes:
    template = open_template(TemplateSource(path=path), Source(FakeViews()))
    return template.render().content


@pytest.mark.parametrize(
    ("name", "text", "result"),
    [
        ("t.ctmpl", '{{ "ü" | toUpper }}\r\n', "Ü\r\n"),
        ("t.j2", '{{ "ü" | to_upper }}\r\n', "Ü\n"),
    ],
)
def test_marks_vanish(tmp_path: Path, name: str, text: str, result: str) -> None:
    path = tmp_path / name
    for data in (
        text.encode(),
        codecs.BOM_UTF8 + text.encode(),
        codecs.BOM_UTF16_LE + text.encode("utf-16-le"),
    ):
        path.write_bytes(data)
        assert render(path) == result.encode()


def test_included_files_are_read_alike(tmp_path: Path) -> None:
    (tmp_path / "part.j2").write_bytes(codecs.BOM_UTF8 + b"part")
    path = tmp_path / "t.j2"
    path.write_text("{% include 'part.j2' %}")
    assert render(path) == b"part"


@pytest.mark.parametrize("name", ["t.ctmpl", "t.j2"])
def test_half_a_character_is_named(tmp_path: Path, name: str) -> None:
    path = tmp_path / name
    path.write_bytes(codecs.BOM_UTF16_LE + b"x")
    with pytest.raises(TemplateError, match="invalid UTF-16; save the file as UTF-8"):
        render(path)


@pytest.mark.parametrize("name", ["t.ctmpl", "t.j2"])
def test_text_of_other_files_has_no_mark_either(tmp_path: Path, name: str) -> None:
    (tmp_path / "motd").write_text("Grüß Gott", encoding="utf-16")
    path = tmp_path / name
    file = f'"{tmp_path}/motd"'
    path.write_text(
        f"{{{{ file {file} }}}}" if name == "t.ctmpl" else f"{{{{ file({file}) }}}}"
    )
    assert render(path).decode() == "Grüß Gott"


@pytest.mark.parametrize("name", ["t.ctmpl", "t.j2"])
def test_utf_16_without_a_mark_is_refused(tmp_path: Path, name: str) -> None:
    path = tmp_path / name
    path.write_bytes('{{ "x" }}'.encode("utf-16-le"))
    with pytest.raises(TemplateError, match="UTF-16 without a byte-order mark"):
        render(path)
