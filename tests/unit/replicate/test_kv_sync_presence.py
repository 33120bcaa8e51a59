"""`kv sync` prunes a key only if its file is known to be absent.

Use ``--scale`` to generate more repositories.
"""

import asyncio
import random
import shutil
import subprocess
import sys

import pytest
from foreign import needs
from git_repositories import commit, git, git_home, write  # noqa: F401
from scale import scaled

from pyconsul_replicate.sync import directory as directory_module
from pyconsul_replicate.sync import writers
from pyconsul_replicate.sync.directory import Directory
from pyconsul_replicate.sync.remote import Remote
from pyconsul_replicate.sync.selection import Selection
from pyconsul_replicate.sync.snapshot import BusyError, SourceError

pytestmark = [needs("git"), pytest.mark.usefixtures("git_home")]
SEEDS = scaled(9, 500)
FOLDERS = ("", "a/", "a/deep/", "b c/", "é/")
FORMATS = {".yaml": "{}: {}\n", ".json": '{{"{}": "{}"}}', ".properties": "{}={}\n"}
VIEWS = ("full", "plain", "cone", "patterns", "stale", "archive", "empty", "gitless")


def snapshot(path, **options):
    selection = Selection(expand=True, expand_properties=True, **options)
    return Directory(str(path), selection).snapshot()


def generate(rng, label, count):
    """Return files as ``{path: (text, key, value)}``."""
    files = {}
    for number in range(count):
        stem, value = f"{rng.choice(FOLDERS)}{label}{number}", f"v{rng.random()}"
        suffix = rng.choice(("", *FORMATS))
        text = FORMATS[suffix].format("f", value) if suffix else value
        files[stem + suffix] = text, f"{stem}/f" if suffix else stem, value.encode()
    return files


def texts(files, prefix=""):
    return {prefix + name: text for name, (text, _, _) in files.items()}


def moved(files, prefix):
    return {prefix + n: (t, prefix + k, v) for n, (t, k, v) in files.items()}


@pytest.mark.parametrize("seed", range(SEEDS))
def test_only_the_keys_of_deleted_files_are_absent(tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    view, top = VIEWS[seed % len(VIEWS)], rng.choice(("", "conf/"))
    own, deleted = generate(rng, "own", 14), generate(rng, "deleted", 6)
    early, late = generate(rng, "early", 3), generate(rng, "late", 3)
    module, origin, work = (tmp_path / name for name in ("module", "origin", "work"))
    first = commit(module, texts(early))
    commit(module, texts(late))
    commit(origin, texts(own | deleted, top))
    place = rng.choice(FOLDERS) + "shared"
    git(origin, "submodule", "add", str(module), top + place)
    files = own | moved(early | late, f"{place}/")
    if view in ("full", "plain", "stale", "patterns"):
        (origin / top / "alias").symlink_to(place)
        files |= moved(early | late, "alias/")
    commit(origin, dict.fromkeys(texts(deleted, top)))

    options = {"full": ["--recursive"], "stale": ["--recursive"], "empty": ["-n"]}
    git(tmp_path, "clone", *options.get(view, []), "origin", "work")
    if view in ("cone", "gitless"):
        git(work, "sparse-checkout", "set", "--sparse-index", f"{top}a/deep")
    elif view == "patterns":
        left_out = [f"!/{top}{name}" for name in rng.sample(sorted(own), 4)]
        git(work, "sparse-checkout", "set", "--no-cone", "/*", *left_out)
    elif view == "stale":
        git(work / top / place, "checkout", first)
    elif view == "archive":
        shutil.rmtree(work / ".git")
    root = work / top
    root.mkdir(exist_ok=True)

    # Hide some of the files that this checkout has, each in another way.
    there = [name for name in own if (root / name).exists()]
    rng.shuffle(there)
    excludes, hidden = [], there[:4]
    for name, way in zip(hidden, rng.sample(range(5), 4), strict=False):
        if way <= 1:
            spelling = rng.choice(("%s", "/%s", "./%s", "**/%s", "{none,%s}"))
            excludes.append(spelling % name)
            if way:
                (root / name).unlink()
        elif way == 2 and view in ("archive", "gitless"):
            write(work, {".gitignore": f"/{top}{name}\n"})
            (root / name).unlink()
        elif way == 2:
            git(root, "rm", "--cached", "--sparse", name)
            (work / ".git/info/exclude").write_text(f"/{top}{name}\n")
            if rng.random() < 0.7:  # As in a fresh clone.
                (root / name).unlink()
        elif way == 3 and name.endswith((".yaml", ".properties")):
            write(root, {name: "# Generated, do not edit.\n"})
        else:
            write(root, {name: "version https://git-lfs.github.com/spec/v1\noid x\n"})
    if view == "gitless":
        monkeypatch.setenv("PATH", "")

    read = snapshot(root, excludes=excludes)
    visible = {
        key: value
        for name, (_, key, value) in files.items()
        if name not in hidden and (root / name).exists()
    }
    assert read.values == visible
    unknown = read.unknown_among([key for _, key, _ in (files | deleted).values()])
    for _, key, _ in files.values():
        assert key in visible or key in unknown, key
    is_blind = view in ("empty", "gitless")
    for _, key, _ in deleted.values():
        assert (key in unknown) == is_blind, key


def test_a_pattern_for_a_file_type_protects_only_existing_files(tmp_path):
    write(tmp_path / "d", {"package.json": "{}", "web.yaml": "a: 1"})
    read = snapshot(tmp_path / "d", excludes=["*.json", "secret*.yaml"])
    keys = "package/name", "secrets/db/password", "web/b", "old/a"
    assert [bool(read.why_unknown(key)) for key in keys] == [True, True, False, False]


def test_an_ignored_file_does_not_protect_its_directory(tmp_path):
    ignored = {"a/b/x.log": "", "build/y": ""}
    commit(tmp_path / "d", {".gitignore": "*.log\nbuild/\n"} | ignored)
    read = snapshot(tmp_path / "d")
    assert read.values == {}
    keys = "a/b/x.log", "build/z", "a/b/deleted", "a/deleted"
    assert [bool(read.why_unknown(key)) for key in keys] == [True, True, False, False]


def test_backups_are_skipped_with_a_warning(tmp_path):
    backups = dict.fromkeys(("a.yaml.bak", "b/c.orig", "d.REJ", "4913"), "")
    files = {"ports/4913": "web", "x.bak/y": "1", "bak": ""}
    write(tmp_path / "d", backups | files)
    read = snapshot(tmp_path / "d")
    assert read.values.keys() == files.keys()
    assert [text.split()[0] for text in read.warnings()] == sorted(backups)
    assert read.why_unknown("a.yaml.bak")
    assert not read.why_unknown("deleted.bak")
    assert snapshot(tmp_path / "d", backups=True).values.keys() == {*backups, *files}


@pytest.mark.parametrize("place", ["", "nested"])
def test_nothing_is_read_while_git_changes_files(tmp_path, monkeypatch, place):
    root = tmp_path / "d"
    repository = root / place
    first = commit(repository, {"a": "1", "b": "1"})
    commit(repository, {"a": "2", "b": "2"})
    (repository / ".git/index.lock").touch()
    with pytest.raises(BusyError, match=r"delete .*index\.lock"):
        snapshot(root)
    (repository / ".git/index.lock").unlink()

    def check_out_once(size, more):
        monkeypatch.setattr(directory_module, "_grown", grown)
        git(repository, "checkout", first)
        return size

    grown = directory_module._grown
    monkeypatch.setattr(directory_module, "_grown", check_out_once)
    with pytest.raises(BusyError, match="while it was being read"):
        snapshot(root)
    assert set(snapshot(root).values.values()) == {b"1"}


@pytest.mark.parametrize(("theirs", "ours"), [("sha1", "sha256"), ("sha256", "sha1")])
def test_a_url_can_have_another_hash_algorithm(tmp_path, monkeypatch, theirs, ours):
    monkeypatch.setenv("GIT_DEFAULT_HASH", theirs)
    head = commit(tmp_path / "d", {"a": "1"})
    monkeypatch.setenv("GIT_DEFAULT_HASH", ours)
    (clone := tmp_path / "clone").mkdir()
    url = (tmp_path / "d").as_uri()
    remote = Remote(url, Selection(), str(clone), ref="", path="", interval_s=1)
    found = asyncio.run(remote.read())
    assert (found.commit, found.values) == (head, {"a": b"1"})


@pytest.mark.parametrize("references", ["files", "reftable"])
def test_a_stopped_rebase_is_not_read(tmp_path, monkeypatch, references):
    monkeypatch.setenv("GIT_DEFAULT_REF_FORMAT", references)  # Git 2.45 and later.
    root = tmp_path / "d"
    for name in "abc":
        commit(root, {name: "1"})
    git(root, "rebase", "--exec=false", "HEAD~2", check=False)
    assert not (root / "c").exists()
    with pytest.raises(BusyError, match="in a rebase"):
        snapshot(root)


def test_a_commit_hook_can_read_the_checkout(tmp_path):
    root = tmp_path / "d"
    commit(root, {"a": "1"})
    code = (
        "from pyconsul_replicate.sync.directory import Directory, Selection\n"
        "assert Directory('.', Selection()).snapshot().values == {'a': b'2'}\n"
        "open('../ran', 'w').close()"
    )
    write(root, {"a": "2", ".git/hooks/pre-commit": f"#!{sys.executable}\n{code}"})
    (root / ".git/hooks/pre-commit").chmod(0o755)
    git(root, "commit", "-am", "second")
    assert (tmp_path / "ran").exists()


def test_the_advice_for_a_checkout_of_another_user_works(tmp_path, monkeypatch):
    root = tmp_path / "a b"
    commit(root, {"conf/a": "1"})
    monkeypatch.setenv("GIT_TEST_ASSUME_DIFFERENT_OWNER", "1")
    with pytest.raises(SourceError, match="belongs to another user") as raised:
        snapshot(root / "conf")
    subprocess.run(str(raised.value).partition("run: ")[2], shell=True, check=True)
    assert snapshot(root / "conf").values == {"a": b"1"}


def test_a_symlink_cannot_publish_the_repository_s_configuration(tmp_path):
    commit(tmp_path / "d", {})
    (tmp_path / "d/link").symlink_to(".git/config")
    with pytest.raises(SourceError, match=r"link: .* into \.git"):
        snapshot(tmp_path / "d")


@pytest.mark.parametrize("create", [commit, write])
def test_a_clone_or_archive_keeps_the_keys_of_ignored_files(tmp_path, create):
    rules = "secret\nsecrets.yaml\nlocal/\n*.local.json\n*.yml\n*.log\n!kept.log\n"
    create(tmp_path / "d", {".gitignore": rules, "a/web.yaml": "x: 1"})
    (tmp_path / "d/link").symlink_to("a")
    ignored = {
        "secret",
        "secrets/db/pw",
        "local/z",
        "db.local/pw",
        "link/secret",
        ":a.log",
    }
    absent = {"a/web/y", "link/web/y", "kept.log", "old", "a//b", "*"}
    assert snapshot(tmp_path / "d").unknown_among(ignored | absent).keys() == ignored


def test_git_s_own_files_and_plain_symlinks_are_not_values(tmp_path):
    commit(tmp_path / "d", {"a/k": "1"})
    (tmp_path / "d/link").symlink_to("a")
    commit(tmp_path / "d", {})
    git(tmp_path, "clone", "--bare", "d", "outer/bare.git")
    for path in ("outer", "outer/bare.git"):
        with pytest.raises(SourceError, match=r"bare\.git.* -ref"):
            snapshot(tmp_path / path)
    with pytest.raises(SourceError):
        snapshot(tmp_path / "d/.git")
    git(tmp_path, "clone", "-c", "core.symlinks=false", "d", "plain")
    with pytest.raises(SourceError, match=r"link: .*core\.symlinks=true"):
        snapshot(tmp_path / "plain")
    assert snapshot(tmp_path / "plain", excludes=["link"]).values == {"a/k": b"1"}


def test_a_double_star_matches_any_depth_and_braces_each_word():
    selection = Selection(excludes=["**/secrets/**", "a/**/pw", "{x,y/{1,2}}.pem"])
    matched = "secrets/db b/c/secrets/db a/pw a/b/c/pw x.pem y/2.pem"
    assert all(map(selection.excludes, matched.split()))
    assert not any(map(selection.excludes, ["mysecrets/db", "a/xpw", "y/3.pem"]))
    with pytest.raises(ValueError, match="too many alternatives"):
        Selection(excludes=["{a,b,c}" * 20])


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows a file's mode")
def test_a_file_that_is_being_written_is_read_after_a_delay(tmp_path, monkeypatch):
    write(tmp_path / "d", {"a": "old", "b": ""})
    path, source = tmp_path / "d/a", Directory(str(tmp_path / "d"), Selection())
    assert source.snapshot().values == {"a": b"old", "b": b""}
    with path.open("wb", buffering=0) as file:
        file.write(b"2")
        with pytest.raises(BusyError, match="a might be incomplete"):
            source.snapshot()
        file.write(b"3")
    assert source.snapshot().values["a"] == b"23"
    path.write_text("")
    for _ in range(2):
        with pytest.raises(BusyError, match="a might be incomplete"):
            source.snapshot()
    monkeypatch.setattr(writers, "WAIT_S", 0)
    assert source.snapshot().values == {"a": b"", "b": b""}


def test_an_archive_keeps_the_keys_of_files_that_it_does_not_export(tmp_path):
    rules = "* text=auto\nprod/exp export-ignore\nprod/b -export-ignore\n"
    write(tmp_path / "d", {".gitattributes": rules, "prod/a": "1"})
    assert snapshot(tmp_path / "d/prod").unknown_among(["exp", "b"]).keys() == {"exp"}
