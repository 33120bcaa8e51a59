"""How `kv sync` converts files to keys."""

import os
import subprocess

import pytest
from foreign import needs

from pyconsul_replicate.sync import directory as directory_module
from pyconsul_replicate.sync.directory import Directory
from pyconsul_replicate.sync.selection import Selection
from pyconsul_replicate.sync.snapshot import SourceError


def read(root, files, **options):
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        data = content if isinstance(content, bytes) else content.encode()
        (root / name).write_bytes(data)
    return Directory(str(root), Selection(**options)).snapshot().values


def test_files_keep_their_bytes_and_leftovers_are_skipped(tmp_path):
    files = {"a/b c.json": b"{\r\n", "ü": b"\xff\0", "empty": b""}
    leftovers = [".env", "a/.b.swp", "a/b~", "#a#", "Thumbs.db", ".hg/x", "docs/x"]
    given = files | dict.fromkeys(leftovers, "")
    assert read(tmp_path, given, excludes=["./docs/"]) == files


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_editors_do_not_change_the_values(tmp_path, encoding, newline):
    texts = {
        "a.YML": "---\nv: 1.10\nzip: 0123\ncountry: NO\nn:\nt: |\n  é\n  x\n---\n",
        "b.json": '{\n\t"db": {"v": 1.10, "l": [1, true]}\n}\n',
        "c.yaml": "# nothing yet\n",
        "port": "80\n",
    }
    files = {k: v.replace("\n", newline).encode(encoding) for k, v in texts.items()}
    assert read(
        tmp_path,
        files | {"bin": b"\0\r\n", "proto": b"\x08\x01\x10\n"},
        expand=True,
        trim=True,
    ) == {
        "a/v": b"1.10",
        "a/zip": b"0123",
        "a/country": b"NO",
        "a/n": b"",
        "a/t": "é\nx\n".encode(),
        "b/db/v": b"1.10",
        "b/db/l": b"[1, true]",
        "port": b"80",
        "bin": b"\0\r\n",
        "proto": b"\x08\x01\x10\n",
    }


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.json", '{\n"a": 1\n"b": 2}', "line 3: expecting ',' delimiter"),
        ("a.json", '{\n// note\n"a": 1}', "line 2: JSON has no comments"),
        ("a.json", '{"a": {"b": "}"},\n"b": 1,\n"a": 2}', 'line 3: key "a" already'),
        ("a.json", '{"a": "NaN",\n"b": NaN}', "line 2: NaN is not"),
        ("a.json", '{"a": 1,}', "line 1: illegal trailing comma"),
        ("a.json", "```\n{}\n```", "line 1: expecting value; remove the Markdown"),
        ("a.yaml", "\n", "line 1: the file is empty"),
        ("a.json", "[" * 100_000, "nested too deeply"),
        ("a.json", '{"a": {"": 1}}', 'key "a/a/" has an empty'),
        ("a.yaml", "db:\n  host:\xa0db1\n", "line 2: replace U"),
        ("a.json", '{"../b": 1}', 'key "a/../b" has an empty or invalid'),
        ("a.json", '{"b/c": 1, "b": {"c": 2}}', 'key "a/b/c" is also set by a.json'),
        ("a.yaml", "a: 1\n\tb: 2\n", "line 2: "),
        ("a.yaml", "a: 1\na: 2\n", 'line 2: key "a" already'),
        ("a.yaml", "a: 1\n---\nb: 2\n", "line 3: only one document"),
        ("a.yaml", "  a: 1\nb: 2\n", "line 2: "),
        ("a.yaml", "# web\nport:80\n", "line 2: expected a map"),
        ("a.yaml", "a: 1\nb: !include c\n", "line 2: tags are not"),
        ("a.yaml", b"a: 1\nb: M\xfcller\n", "not UTF-8: byte 0xfc in line 2"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_an_error_names_the_file_and_line(tmp_path, name, content, message):
    with pytest.raises(SourceError) as raised:
        read(tmp_path, {name: content}, expand=True)
    assert str(raised.value).startswith(f"{tmp_path / name}: {message}")


def test_symlinks_of_a_kubernetes_volume_are_followed(tmp_path):
    (tmp_path / "..data").symlink_to("..2026")
    (tmp_path / "db").symlink_to("..data/db")
    assert read(tmp_path, {"..2026/db/host": "h"}) == {"db/host": b"h"}


@pytest.mark.parametrize(
    ("target", "message"),
    [("../secret", "leads out"), (".", "loop"), ("link", "loop"), ("x", "broken")],
)
def test_other_symlinks_are_errors(tmp_path, target, message):
    (tmp_path / "secret").write_text("s")
    (tmp_path / "d").mkdir()
    (tmp_path / "d/link").symlink_to(target)
    with pytest.raises(SourceError, match=f"link: .*{message}"):
        read(tmp_path / "d", {})


def test_a_pipe_is_not_opened(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(SourceError, match="pipe: not a regular file"):
        read(tmp_path, {})


def test_a_large_file_is_not_read(tmp_path):
    with (tmp_path / "disk.img").open("wb") as file:
        file.truncate(directory_module.DIRECTORY_BYTES)
    with pytest.raises(SourceError, match="img: the directory has more than 128 MiB"):
        read(tmp_path, {})


@needs("git")
def test_a_checkout_has_no_ignored_or_unmerged_files(tmp_path):
    def git(*words):
        identity = "-c", "user.name=test", "-c", "user.email=test@example.com"
        subprocess.run(["git", *identity, *words], cwd=tmp_path, capture_output=True)

    git("init", "-b", "main")
    (tmp_path / ".gitignore").write_text("*.secret\nbuild/\n")
    files = {"a": "1", "new/b.secret": "s", "build/c": "2"}
    assert read(tmp_path / "conf", files) == {"a": b"1"}
    assert read(tmp_path / "conf/build", {}) == {"c": b"2"}
    git("add", ".")
    git("commit", "-m", "first")
    for branch in ("left", "right"):
        git("checkout", "-b", branch, "main")
        (tmp_path / "conf/a").write_text(branch)
        git("commit", "-am", branch)
    git("merge", "left")
    with pytest.raises(SourceError, match="a has an unresolved merge conflict"):
        read(tmp_path / "conf", {})
