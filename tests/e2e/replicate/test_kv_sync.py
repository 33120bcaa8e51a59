"""`pyconsul kv sync` with the documented ACL policy, on pyconsul and on Consul."""

import asyncio
import base64
import io
import json
import os
import signal
import socket
import subprocess
import sys

import pytest
from acl_agent import KINDS, AclAgent, example
from foreign import needs
from git_repositories import commit, git, git_home, write  # noqa: F401
from polling import eventually
from running_agent import RunningAgent
from typed_docs import ROOT, blocks, script

from pyconsul.cli.main import main
from pyconsul_replicate.store import Store
from pyconsul_replicate.sync import terminal

PAGE = ROOT / "docs/how-to/tools/kv-sync.md"


class Cluster(AclAgent):
    def put(self, key, value):
        assert self.call("PUT", f"kv/apps/{key}", value) is True

    def entries(self):
        return self.call("GET", "kv/apps/?recurse") or []

    def values(self):
        return {
            entry["Key"].removeprefix("apps/"): base64.b64decode(entry["Value"] or "")
            for entry in self.entries()
        }


@pytest.fixture(scope="module", params=KINDS)
def shared_cluster(request, tmp_path_factory):
    with Cluster(request.param, tmp_path_factory.mktemp("agent"), PAGE) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster, tmp_path, monkeypatch):
    shared_cluster.call("DELETE", "kv/?recurse")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("CONSUL_HTTP_ADDR", shared_cluster.address)
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", shared_cluster.token)
    return shared_cluster


@pytest.fixture
def source(tmp_path):
    (tmp_path / "d").mkdir()
    return tmp_path / "d"


@pytest.fixture
def sync(cluster, source, capfd):
    def run(*flags, status=0):
        actual = main(["kv", "sync", *flags, "d", "apps"])
        output = "".join(capfd.readouterr())
        assert actual == status, output
        return output

    return run


def test_the_manual(cluster):
    text = "".join(script(blocks("docs/how-to/tools/kv-sync.md")))
    path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
    output = subprocess.check_output(
        ["sh", "-ec", text], env=os.environ | {"PATH": path}, text=True
    )
    assert example(PAGE, "text") in output
    assert cluster.values() == {}


def test_a_run_changes_only_what_differs_and_can_be_undone(cluster, source, sync):
    cluster.put("changed?flags=7", b"old")
    cluster.put("extra?flags=9", b"x")
    cluster.put("folder/", b"")
    cluster.put(".lock", b"")
    assert cluster.call("PUT", "kv/apps2/other", b"1")
    before = cluster.values()
    files = {"changed": b"secret", "é ?#%": b"", "large": b"\xff" * 450_000}
    for name, data in files.items():
        (source / name).write_bytes(data)
    assert "secret" not in sync("-check", status=2)
    assert cluster.values() == before
    assert "? apps/extra" in sync()
    assert cluster.values() == before | files
    sync("-undo")
    assert cluster.values() == before

    sync("-prune")
    assert cluster.values() == files | {"folder/": b"", ".lock": b""}
    entries = cluster.entries()
    assert "Applied" not in sync("-prune")
    sync("-prune", "-check")
    assert cluster.entries() == entries
    cluster.put("changed", b"edited")
    assert '"apps/changed" changed after' in sync("-undo", status=1)
    assert "large" in cluster.values()
    sync("-undo", "-force")
    assert "Applied" not in sync("-undo")
    assert cluster.values() == before
    assert [entry["Flags"] for entry in cluster.entries()] == [0, 7, 9, 0]
    assert cluster.call("GET", "kv/apps2/other")


def test_a_rejected_run_changes_nothing(cluster, source, sync):
    (source / "many.json").write_text(json.dumps(dict.fromkeys(range(300), "v")))
    sync("-expand")
    entries = cluster.entries()
    (source / "many.json").unlink()
    assert "is empty" in sync("-prune", "-max-deletes=999", status=1)
    (source / "new").write_text("1")
    assert "the limit is 100" in sync("-prune", status=1)
    reader = cluster.new_token('key_prefix "apps/" { policy = "read" }')
    sync("-check", f"-token={reader}", status=2)
    assert 'key:write on "apps/new"' in sync(f"-token={reader}", status=1)
    assert "cannot write" in sync("-undo-file=d/new/.x/undo", status=1)
    assert "would become a key" in sync("-undo-file=d/undo", status=1)
    (source / "z.yaml").write_text("a: 1\nb: [\n")
    assert "d/z.yaml: line 3" in sync("-expand", status=1)
    (source / "z.yaml").write_bytes(b"x" * 600_000)
    assert "apps/z.yaml" in sync(status=1).splitlines()[-1]
    assert cluster.entries() == entries
    sync("-undo")
    assert cluster.values() == {}


def test_a_locked_key_is_reported_and_kept(cluster, source, sync):
    session = cluster.call("PUT", "session/create", {"Checks": []})["ID"]
    for key in ("held", "leader"):
        cluster.put(f"{key}?acquire={session}", b"old")
    for name in ("held", "free"):
        (source / name).write_text("new")
    assert "! apps/held" in sync("-prune", status=1)
    assert cluster.values() == {"held": b"old", "leader": b"old", "free": b"new"}


def test_undo_restores_a_concurrent_write(cluster, source, sync, monkeypatch):
    commit = Store.commit

    async def commit_late(store, batch):
        monkeypatch.setattr(Store, "commit", commit)
        cluster.put("a", b"concurrent")
        return await commit(store, batch)

    monkeypatch.setattr(Store, "commit", commit_late)
    (source / "a").write_text("1")
    assert "planning again" in sync()
    assert cluster.values() == {"a": b"1"}
    sync("-undo")
    assert cluster.values() == {"a": b"concurrent"}


def test_watch_follows_files_and_repairs_keys(cluster, source, tmp_path):
    def wait_for(values):
        eventually(cluster.values, values.__eq__)

    (source / "a.yaml").write_text("x: 1\n")
    (tmp_path / "current").symlink_to("d")
    flags = "-watch", "-expand", "-prune"
    with cluster.running("kv sync", *flags, "current", "apps") as process:
        wait_for({"a/x": b"1"})
        cluster.put("a/x", b"edited")
        cluster.put("extra", b"1")
        wait_for({"a/x": b"1"})
        (source / "a.yaml").write_text("x: 2\ny: [\n")
        eventually(lambda: "a.yaml: line 3" in process.log())
        assert cluster.values() == {"a/x": b"1"}
        (source / "a.yaml").write_text("y: 2\n")
        wait_for({"a/y": b"2"})
        (tmp_path / "release/sub").mkdir(parents=True)
        (tmp_path / "release/sub/b").write_text("3")
        (tmp_path / "next").symlink_to("release")
        os.replace(tmp_path / "next", tmp_path / "current")
        wait_for({"sub/b": b"3"})
        process.terminate()
        assert process.wait(30) == 0


def test_unknown_paths_keep_their_keys(cluster, source, sync):
    write(source, {"web.yaml": "port: 80", "secrets.yaml": "key: k", "a": "", "b": ""})
    sync("-expand")
    before = cluster.values()
    write(source, {"web.yaml": "# Generated.\n", "a": None})
    assert "d/web.yaml has no data" in sync("-expand", "-prune", status=1)
    assert cluster.values() == before
    write(source, {"web.yaml": "{}", "later.yaml": "# Nothing yet.\n", "b.orig": ""})
    output = sync("-expand", "-prune", "-exclude=secrets.yaml", "-max-deletes=2")
    assert "Warning: b.orig looks like a backup" in output
    assert cluster.values() == {"secrets/key": b"k", "b": b""}


def test_properties_are_expanded_only_on_request(cluster, source, sync):
    write(source, {"a.properties": "db.host=h"})
    sync("-expand")
    assert cluster.values() == {"a.properties": b"db.host=h"}
    sync("-expand-properties", "-keep-suffix", "-prune")
    assert cluster.values() == {"a.properties/db.host": b"h"}


def test_a_plan_is_printed_in_an_ascii_locale(cluster, source, sync, monkeypatch):
    (source / "a.properties").write_bytes("näme=Zoë".encode())
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", output := io.TextIOWrapper(io.BytesIO(), "ascii"))
        sync("-expand-properties")
    assert b"+ apps/a/n\\xe4me" in output.buffer.getvalue()
    assert cluster.values() == {"a/näme": "Zoë".encode()}


def test_deleting_most_of_a_prefix_needs_consent(cluster, source, sync, monkeypatch):
    def on_terminal(answer, *flags, status=0):
        keyboard, device = os.openpty()
        with (
            open(keyboard, "w") as keys,
            open(device) as stdin,
            monkeypatch.context() as patch,
        ):
            patch.setattr(sys, "stdin", stdin)
            patch.setattr(sys.stderr, "isatty", lambda: True)
            print(answer, end="", file=keys, flush=True)
            return sync("-prune", *flags, status=status)

    write(source, {"a.json": json.dumps(dict.fromkeys(range(90), "v"))})
    sync("-expand")
    entries = cluster.entries()
    write(source, {"a.json": None, "README": "Wrong directory."})
    warning = "DELETES MOST OF THE PREFIX: 90 of 90"
    assert warning in on_terminal("", "-check", status=2)
    assert "Delete 90 keys? [y/N]" in on_terminal("\n", status=1)
    monkeypatch.setattr(terminal, "ANSWER_TIMEOUT_S", 0.5)
    assert "not confirmed" in on_terminal("", status=1)
    assert cluster.entries() == entries
    assert warning in on_terminal("y\n")
    assert list(cluster.values()) == ["README"]
    assert "MOST" not in sync("-undo")
    assert "MOST" not in on_terminal("", "-allow-mass-delete")
    sync("-undo")
    entries = cluster.entries()
    assert "-max-deletes=90" in sync("-prune", status=1)
    assert cluster.entries() == entries
    assert warning in sync("-prune", "-max-deletes=90")
    assert list(cluster.values()) == ["README"]


def test_a_pipeline_deletes_half_of_a_prefix_without_a_flag(cluster, source, sync):
    write(source, dict.fromkeys("abcd", "1"))
    sync()
    write(source, dict.fromkeys("ab"))
    sync("-prune")
    assert list(cluster.values()) == ["c", "d"]


def test_watch_blocks_deleting_most_of_a_prefix(cluster, source, sync, tmp_path):
    def publish(files):
        (release := tmp_path / "".join(files)).mkdir()
        write(release, files)
        (tmp_path / "next").symlink_to(release)
        os.replace(tmp_path / "next", tmp_path / "current")

    def watching():
        return cluster.running("kv sync", "-watch", "-prune", "current", "apps")

    def wait_for(values):
        eventually(cluster.values, values.__eq__)

    values = dict.fromkeys("abcde", b"1")
    publish(dict.fromkeys("abcde", "1"))
    with watching() as process:
        wait_for(values)
        publish({"a": "2", "f": "2"})
        wait_for(values := values | {"a": b"2", "f": b"2"})
        eventually(lambda: "refusing to delete 4 of" in process.log())
        publish(dict.fromkeys("afxyz", "3"))
        wait_for(values := values | {"a": b"3", "f": b"3"})
        eventually(lambda: "3 new keys must also wait" in process.log())
    cluster.put("a", b"edited")
    with watching() as process:
        wait_for(values)
        write(source, dict.fromkeys("afxyz", "3"))
        sync("-prune", "-max-deletes=4")
        eventually(lambda: "the sync has resumed" in process.log())
        assert cluster.values() == dict.fromkeys("afxyz", b"3")


def test_watch_reports_a_locked_key_until_it_is_released(cluster, source):
    session = cluster.call("PUT", "session/create", {"Checks": []})["ID"]
    cluster.put(f"held?acquire={session}", b"old")
    (source / "held").write_text("new")
    with cluster.running("kv sync", "-watch", "d", "apps") as process:
        eventually(lambda: "are locked and were not changed" in process.log())
        cluster.call("PUT", f"session/destroy/{session}")
        eventually(lambda: "the sync has resumed" in process.log())
        assert cluster.values() == {"held": b"new"}


def recorded(cluster, key="service/kv-sync/apps/commit"):
    entries = cluster.call("GET", f"kv/{key}")
    return entries and base64.b64decode(entries[0]["Value"]).decode()


@needs("git")
@pytest.mark.usefixtures("git_home")
def test_a_tag_or_branch_is_synced_and_recorded(cluster, source, sync, tmp_path):
    commit(tmp_path / "common", {"db": "db1"})
    commit(source, {"prod/port": "80", "README": ""})
    git(source, "submodule", "add", "../common", "prod/common")
    first = commit(source, {})
    git(source, "tag", "-am", "release", "v1")
    (source / "outside").symlink_to(tmp_path)
    second = commit(source, {"prod/port": "81"})
    write(source, {"prod/port": "uncommitted"})

    sync("-ref=v1", "-path=prod", "-check", status=2)
    assert (cluster.values(), recorded(cluster)) == ({}, None)
    sync("-ref=v1", "-path=./prod/")
    values = {"port": b"80", "common/db": b"db1"}
    assert (cluster.values(), recorded(cluster)) == (values, first)
    sync("-ref=main", "-path=prod")
    assert (cluster.values()["port"], recorded(cluster)) == (b"81", second)
    sync("-undo")
    git(source, "branch", "v1")
    assert "is both a branch and a tag" in sync("-ref=v1", "-path=prod", status=1)
    sync("-ref=refs/tags/v1", "-path=prod", "-check")
    sync("-ref=refs/heads/v1", "-path=prod", "-check", status=2)
    assert 'no branch or tag is named "v2"' in sync("-ref=v2", "-prune", status=1)
    assert "no such file" in sync("-ref=main", "-path=dev", "-prune", status=1)
    assert "leads out" in sync("-ref=main", "-path=outside", status=1)
    assert "-ref must be" in sync("-ref=--help", status=1)
    denied = sync("-ref=main", "-path=prod", "-commit-key=other", status=1)
    assert 'key:write on "other"' in denied
    assert (cluster.values(), recorded(cluster)) == (values, first)

    for _ in range(2):
        sync("-exclude=outside", "-commit-key=apps/commit", "-prune", "-max-deletes=2")
        assert recorded(cluster, "apps/commit") == f"{second}-dirty"


@needs("git")
def test_an_error_hides_the_password_of_a_url(cluster, capfd):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        assert main(["kv", "sync", f"http://u:hunter2@{address}/r.git", "apps"]) == 1
    error = capfd.readouterr().err
    assert f"http://{address}/r.git: git ls-remote" in error
    assert "hunter2" not in error


@needs("git")
@pytest.mark.usefixtures("git_home")
def test_watch_follows_a_url(cluster, source, tmp_path, monkeypatch):
    def wait_for(values, commit_id):
        eventually(lambda: recorded(cluster) == commit_id)
        assert cluster.values() == values

    (tmp_path / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    first = commit(source, {"a": "1", "b": "1"})
    flags = "-watch", "-prune", "-interval=1s"
    with cluster.running("kv sync", *flags, source.as_uri(), "apps") as process:
        wait_for({"a": b"1", "b": b"1"}, first)
        wait_for({"a": b"2"}, commit(source, {"a": "2", "b": None}))
        source.rename(tmp_path / "away")
        eventually(lambda: "git fetch" in process.log())
        assert cluster.values() == {"a": b"2"}
        git(tmp_path / "away", "reset", "--hard", first)
        (tmp_path / "away").rename(source)
        process.send_signal(signal.SIGHUP)
        wait_for({"a": b"1", "b": b"1"}, first)
        process.terminate()
        assert process.wait(30) == 0
    assert list((tmp_path / "tmp").iterdir()) == []


@needs("git")
def test_a_stop_signal_ends_a_fetch(cluster, tmp_path, monkeypatch):
    (tmp_path / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(60)
        url = f"git://127.0.0.1:{silent.getsockname()[1]}/r.git"
        with (
            cluster.running("kv sync", url, "apps") as process,
            silent.accept()[0] as peer,
        ):
            process.terminate()
            assert process.wait(30) == 1
            assert process.log() == ""
            peer.settimeout(30)
            while peer.recv(1024):  # Git's end closes the connection.
                pass
    assert list((tmp_path / "tmp").iterdir()) == []


@pytest.mark.parametrize("signals", [1, 2])
def test_a_stop_signal_lets_the_writes_finish(
    cluster, source, sync, monkeypatch, signals
):
    commit_batch = Store.commit

    async def commit_late(store, batch):
        for _ in range(signals):
            signal.raise_signal(signal.SIGTERM)
            await asyncio.sleep(0.2)
        await asyncio.sleep(30 * (signals - 1))
        return await commit_batch(store, batch)

    monkeypatch.setattr(Store, "commit", commit_late)
    write(source, {"a": "1"})
    output = sync("-watch", status=signals - 1)
    assert ("Applied 1 change" if signals == 1 else "interrupted the run") in output
    assert cluster.values() == ({"a": b"1"} if signals == 1 else {})


def test_an_import_keeps_folders_and_ttls_or_warns(cluster, capfd):
    cluster.put("a/", b"")
    cluster.put("a/freeze?ttl=30m", b"yes")
    has_ttls = "TTL" in cluster.entries()[1]
    assert has_ttls == (type(cluster.agent) is RunningAgent)
    assert main(["kv", "export", "apps/"]) == 0
    exported = json.loads(capfd.readouterr().out)
    assert [entry.get("ttl") for entry in exported] == [
        None,
        "30m0s" if has_ttls else None,
    ]
    exported[1]["ttl"] = "30m0s"
    assert main(["kv", "import", "-prefix=apps/copy", json.dumps(exported)]) == 0
    assert ("will not expire" in capfd.readouterr().err) != has_ttls
    assert {entry["Key"]: entry.get("TTL") for entry in cluster.entries()[2:]} == {
        "apps/copy/apps/a/": None,
        "apps/copy/apps/a/freeze": "30m0s" if has_ttls else None,
    }
    assert main(["kv", "import", "-prefix=apps", '{"x//y": 1, "x/y": 2}']) == 1
    assert "both become apps/x/y" in capfd.readouterr().err
    for words, text in (
        (["-prefix=apps/x", '{"y": 1, "..": {"z": 2}}'], "leads out of the prefix"),
        (['{"apps/x/y": 1, "apps": {"/z": 2}}'], "has an empty"),
    ):
        assert main(["kv", "import", *words]) == 1
        assert text in capfd.readouterr().err
    assert "x/y" not in cluster.values()


def test_backups_become_keys_only_on_request(cluster, source, sync):
    write(source, {"a": "1", "a.bak": "0"})
    assert "a.bak looks like a backup" in sync()
    assert cluster.values() == {"a": b"1"}
    sync("-include-backups")
    assert cluster.values() == {"a": b"1", "a.bak": b"0"}


@needs("git")
@pytest.mark.usefixtures("git_home")
def test_ignored_and_excluded_keys_survive_a_run_and_its_undo(cluster, source, sync):
    commit(source, {".gitignore": "secret\n", "a": "1", "b": "1", "run/x": "1"})
    before = dict.fromkeys(("a", "b", "run/x", "run/y", "secret"), b"0")
    for key, value in before.items():
        cluster.put(key, value)
    for pattern in ("d/run", "apps/run", f"{source}/run"):
        assert 'write "run"' in sync("-prune", f"-exclude={pattern}", status=1)
    assert 'write "re:.*(?:y$)"' in sync("-prune", "-exclude=re:y$", status=1)
    assert cluster.values() == before
    assert "? apps/secret" in sync("-prune", "-exclude=/run")
    assert cluster.values() == before | {"a": b"1", "b": b"1"}
    sync("-undo", "-exclude=a")
    assert cluster.values() == before | {"a": b"1"}


def test_undo_restores_ttls(cluster, source, sync):
    def ttls():
        return {entry["Key"]: entry.get("TTL") for entry in cluster.entries()}

    for key, value in {"a": b"0", "pruned": b"0", "large": b"0" * 450_000}.items():
        cluster.put(f"{key}?ttl=1h", value)
    before = ttls()
    write(source, {"a": "1", "large": "1"})
    sync("-prune")
    assert "apps/pruned" not in ttls()
    sync("-undo")
    assert ttls() == before
