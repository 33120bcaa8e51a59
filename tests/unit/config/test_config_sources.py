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


@pytest.mark.parametrize(
    ("text", "warns"),
    [
        ('acl { tokens { dns = "x" } }', True),
        ('acl { first_tokens = [{ name = "a", secret = "x" }] }', True),
        ('acl_token = "x"', True),
        ('service { name = "a" connect { sidecar_service { token = "x" } } }', True),
        ('connect { ca_config { token = "x" } }', True),
        ('check { name = "a" header { Authorization = ["x"] } }', True),
        ('watches = [{ http_handler_config { header { a = ["x"] } } }]', True),
        ('acl { tokens { dns = "" } token_ttl = "1s" }', False),
        ('watches = [{ type = "nodes", args = ["echo", "x"] }]', False),
        ('check { name = "a" http = "http://127.0.0.1/?a=b" }', False),
        ('node_meta { auth = "ldap" }', False),
    ],
)
def test_a_world_readable_file_with_a_secret_causes_a_warning(tmp_path, text, warns):
    path, warnings = tmp_path / "agent.hcl", []
    path.write_text(text)
    path.chmod(0o644)
    read_sources([str(path)], "", warnings.append)
    assert any("world-readable" in warning for warning in warnings) == warns
