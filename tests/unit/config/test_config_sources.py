"""Which files of a folder are read, and how."""

from __future__ import annotations

from pathlib import Path

import pytest

from pyconsul.config.sources import read_sources
from pyconsul.types.errors import ConfigError


def read(folder: Path) -> list[dict[str, object]]:
    return read_sources([str(folder)], "", pytest.fail)


def test_letters_of_a_suffix_may_be_large(tmp_path: Path) -> None:
    (tmp_path / "A.HCL").write_text('node_name = "a"')
    (tmp_path / "B.Json").write_text('{"node_name": "b"}')
    (tmp_path / "sub.hcl").mkdir()
    assert read(tmp_path) == [{"node_name": "a"}, {"node_name": "b"}]


@pytest.mark.parametrize("name", ["a.hcl", "a.json"])
def test_a_file_in_a_code_page_is_refused(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_bytes('{"node_name":\n"Zürich"}'.encode("latin-1"))
    with pytest.raises(ConfigError, match=r"0xfc in line 2; .* Windows-1252"):
        read(tmp_path)


def test_a_link_to_nowhere_is_refused_by_name(tmp_path: Path) -> None:
    (tmp_path / "web.json").symlink_to("gone.json")
    with pytest.raises(ConfigError, match=r"web\.json: no such file"):
        read(tmp_path)
