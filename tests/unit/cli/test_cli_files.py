"""Files for commands, as people save them."""

from __future__ import annotations

import codecs
import json
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from pathlib import Path

UTF16 = codecs.BOM_UTF16_LE, "utf-16-le"
UTF8 = codecs.BOM_UTF8, "utf-8"
LATIN1 = b"", "latin-1"


def save(path: Path, text: str, mark: bytes, code: str) -> str:
    path.write_bytes(mark + text.encode(code))
    return str(path)


@pytest.mark.parametrize("how", [UTF8, UTF16])
def test_marks_are_no_part_of_what_is_sent(
    agent: Any, run: Any, tmp_path: Path, how: tuple[bytes, str]
) -> None:
    agent.answer("POST /v1/acl/login", {"SecretID": "s"})
    jwt = save(tmp_path / "jwt", "x.y.z\r\n", *how)
    words = (f"-bearer-token-file={jwt}", f"-token-sink-file={tmp_path}/out")
    assert run("login", "-method=k", *words) == (0, "", "")
    assert json.loads(agent.asked[-1][1])["BearerToken"] == "x.y.z"


@pytest.mark.parametrize(
    "words", [("config", "write"), ("intention", "create", "-file")]
)
def test_a_file_in_a_code_page_is_refused(
    run: Any, tmp_path: Path, words: tuple[str, ...]
) -> None:
    path = save(tmp_path / "a.json", '{"Name":\n"Müller"}', *LATIN1)
    status, _, err = run(*words, path)
    assert status == 1
    assert f"{path}: not UTF-8: byte 0xfc in line 2" in err


def test_a_second_entry_in_a_file_is_not_lost(run: Any, tmp_path: Path) -> None:
    entry = '{"Kind": "service-defaults", "Name": "a", "Protocol": "http"}\n'
    path = save(tmp_path / "two.json", entry + entry, *UTF8)
    assert run("config", "write", path) == (
        1,
        "",
        "Failed to decode config entry input: invalid character '{' after "
        "top-level value (line 2)\n",
    )


def test_a_folder_can_be_opened_but_not_read(run: Any, tmp_path: Path) -> None:
    """As Go says it, for whoever compares."""
    reason = f"read {tmp_path}: is a directory\n"
    for words, before in {
        ("kv", "put", "k", f"@{tmp_path}"): "Error! Failed to read file: ",
        (
            "config",
            "write",
            str(tmp_path),
        ): "Failed to load data: Failed to read file: ",
        ("intention", "create", "-file", str(tmp_path)): "Error: ",
    }.items():
        assert run(*words) == (1, "", before + reason)
    settings = f"-config-file={tmp_path}/none"
    assert run("connect", "ca", "set-config", settings)[2] == (
        f"Error reading config file: open {tmp_path}/none: no such file or directory\n"
    )


def test_nothing_is_no_export(run: Any) -> None:
    wrong = (
        "Cannot unmarshal data: unexpected end of JSON input: the data is empty; check "
        "the command that has written it, or use [] for no keys\n"
    )
    assert run("kv", "import", "") == (1, "", wrong)
