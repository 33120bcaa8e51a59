"""``secure-init`` against a model, in generated sequences of commands and edits."""

import itertools
import random
import re
import shlex
import shutil
from pathlib import Path

import pytest
from scale import scaled

from pyconsul_support.formats import hcl

LIST_STYLES = (
    lambda items: ",".join(items),
    lambda items: "".join(f"\n  {item}, # note ]" for item in items) + "\n",
    lambda items: " /* note, */ , ".join(items),
    lambda items: ' // note "10.0.0.1", "10.0.0.9"\n' + ",\n".join(items) + " # note\n",
)
ADDITIONS = (
    '# note: retry_join = ["10.0.0.1"] bootstrap_expect = 1\n',
    '/*\nretry_join = ["10.0.0.2"]\nbootstrap_expect = 1\n*/\n',
    'recursors = ["10.0.0.1", "10.0.0.2"]\r\n',
    'node_meta { url = "http://10.0.0.1/#ü" }\n',
    'node_meta { text = <<END\nretry_join = ["10.0.0.1"]\nEND\n}\n',
)
MANAGED = ("retry_join", "retry_join_wan", "bootstrap_expect")


class Model:
    def __init__(self, run, seed):
        self.run, self.random, self.root = run, random.Random(seed), Path("x")
        self.numbers = itertools.count(1)
        self.servers = {"main": self.addresses()}
        self.retired = []
        self.heads, self.own_joins, self.own_urls = {}, {}, {}
        self.command("main", *self.servers["main"])
        (self.root / "keep/replication.token").write_text("replicate\n")

    def addresses(self):
        forms = ("10.0.0.{}", "10.0.0.{}", "2001:db8::{}", "s{}.example")
        count = self.random.choice((1, 1, 3))
        return [
            self.random.choice(forms).format(next(self.numbers)) for _ in range(count)
        ]

    def config(self, dc, server=""):
        folder = f"server-{server.replace(':', '-')}" if server else "client"
        return f"{dc}-{folder}/pyconsul.hcl".removeprefix("main-")

    def script(self, dc):
        return self.root / f"keep/env-{dc}.sh".replace("-main", "")

    def read(self, name):
        return (self.root / name).read_bytes().decode()

    def unmanaged(self):
        found = {}
        for path in self.root.glob("*/*.hcl"):
            text = path.read_text("utf-8")
            found[path] = hcl.loads(text) | dict.fromkeys(MANAGED), text.count("note")
        return found

    def command(self, dc, *words, status=0):
        before = self.unmanaged()
        result = self.run(
            "secure-init", f"-dir={self.root}", f"-datacenter={dc}", *words
        )
        assert result[0] == status, result
        after = self.unmanaged()
        assert {path: after[path] for path in before} == before

    def do_add(self, dc, removed=()):
        added = self.addresses()
        if self.retired and self.random.random() < 0.5:
            added.append(self.retired.pop(0))
        self.change(dc, added, removed)

    def do_replace(self, dc):
        self.do_add(dc, [self.random.choice(self.servers[dc])])

    def do_remove(self, dc):
        if dc != "main" or len(self.servers[dc]) > 1:
            self.change(dc, [], [self.random.choice(self.servers[dc])])

    def change(self, dc, added, removed):
        self.command(dc, *(f"-remove={one}" for one in removed), *added)
        kept = [one for one in self.servers[dc] if one not in removed]
        for name in (self.config(dc, one) for one in added):
            assert "bootstrap_expect" not in self.read(name)
            recovery = (self.root / name).with_name("recovery.hcl")
            if kept:
                assert not recovery.exists()
            else:
                assert hcl.loads(recovery.read_text()) == {"retry_join": removed}
        for one in removed:
            name = self.config(dc, one)
            shutil.rmtree((self.root / name).parent)
            self.heads.pop(name, None)
            self.own_joins.pop(name, None)
        self.retired += removed if kept else ()
        self.servers[dc] = kept + added
        if not self.servers[dc]:
            del self.servers[dc]

    def do_add_datacenter(self, _):
        dc = f"dc{next(self.numbers)}"
        self.servers[dc] = self.addresses()
        self.command(dc, *self.servers[dc])
        config = hcl.loads(self.read(self.config(dc, self.servers[dc][0])))
        assert config["bootstrap_expect"] == len(self.servers[dc])

    def do_renew(self, dc):
        if self.random.random() < 0.5:
            self.root = self.root.rename(f"it's moved {next(self.numbers)}")
        before = {path: path.read_bytes() for path in self.root.glob("*/tls/cert.pem")}
        self.command(dc, "-renew", *self.random.choice(([], ["-grpc-tls"])))
        assert all(path.read_bytes() != old for path, old in before.items())

    def do_mistake(self, dc):
        def contents():
            return {p: p.read_bytes() for p in self.root.rglob("*") if p.is_file()}

        first, before = self.servers[dc][0], contents()
        mistakes = (
            [dc, "-renew", "10.9.9.9", "a/b"],
            [dc, "-renew", "-remove=10.9.9.9"],
            [dc, f"-remove={first}", first],
            [dc, "-domain=other", "10.9.9.9"],
            ["main", "-renew", *(f"-remove={one}" for one in self.servers["main"])],
            ["other", first],
            ["other", "-renew"],
            ["../other", "-renew", "10.9.9.9"],
        )
        self.command(*self.random.choice(mistakes), status=1)
        assert contents() == before

    def do_edit_config(self, dc):
        name = self.config(dc, self.random.choice(["", *self.servers[dc]]))
        text, head = self.read(name), self.random.choice(ADDITIONS)
        if name not in self.heads:
            joins = [f'"{one}"' for one in (*hcl.loads(text)["retry_join"], "lb")]
            self.random.shuffle(joins)
            styled = self.random.choice(LIST_STYLES)(joins)
            text = re.sub(r"retry_join = .*", f"  retry_join=[{styled}]", text)
            self.own_joins.setdefault(name, set()).add("lb")
        self.heads[name] = head + self.heads.get(name, "")
        (self.root / name).write_bytes((head + text).encode())

    def do_edit_script(self, dc):
        url = self.own_urls[dc] = f"https://lb{next(self.numbers)}:8501"
        text = self.script(dc).read_text()
        text = re.sub("HTTP_ADDR=.*", f'HTTP_ADDR="{url}" # ours', text)
        self.script(dc).write_text(text)

    def check(self):
        for dc, servers in self.servers.items():
            for server in ("", *servers):
                name = self.config(dc, server)
                assert self.read(name).startswith(self.heads.get(name, ""))
                config = hcl.loads(self.read(name))
                assert config["datacenter"] == dc
                joins = [*servers, *self.own_joins.get(name, ())]
                assert sorted(config["retry_join"]) == sorted(joins)
                assert len(servers) == 1 or config.get("bootstrap_expect") != 1
                if server and dc != "main":
                    assert config["retry_join_wan"] == self.servers["main"]
                    assert "initial_management" not in self.read(name)
                elif server:
                    others = set().union(*self.servers.values()) - set(servers)
                    assert sorted(config.get("retry_join_wan", [])) == sorted(others)
                else:
                    assert "retry_join_wan" not in config
            words = shlex.split(self.script(dc).read_text(), comments=True)
            exports = dict(word.split("=") for word in words if "=" in word)
            urls = [f"https://{server}:8501" for server in servers]
            url = re.sub(r"[][]", "", exports.pop("CONSUL_HTTP_ADDR"))
            assert url in ([self.own_urls[dc]] if dc in self.own_urls else urls)
            assert exports.pop("PYCONSUL_CLUSTER_ADDR") == "$CONSUL_HTTP_ADDR"
            assert [Path(path).is_file() for path in exports.values()] == [True] * 4


@pytest.mark.parametrize("seed", range(scaled(3, 100, quick=1)))
def test_the_files_follow_the_servers_and_keep_edits(run, tmp_path, monkeypatch, seed):
    monkeypatch.chdir(tmp_path)
    model = Model(run, seed)
    steps = [name for name in dir(model) if name.startswith("do_")] * 2
    steps += ["do_edit_config"] * 4
    model.random.shuffle(steps)
    for step in steps:
        getattr(model, step)(model.random.choice(list(model.servers)))
        model.check()


@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        ('# retry_join_wan = ["old"]', ["10.1.0.1"]),
        ('retry_join_wan = ["lb"]', ["lb", "10.1.0.1"]),
        ("connect { enable_mesh_gateway_wan_federation = true }", None),
    ],
)
def test_the_primary_joins_a_new_datacenter(run, tmp_path, monkeypatch, edit, expected):
    monkeypatch.chdir(tmp_path)
    model = Model(run, 0)
    name = model.config("main", model.servers["main"][0])
    (model.root / name).write_text(model.read(name) + edit)
    model.command("london", "10.1.0.1")
    assert hcl.loads(model.read(name)).get("retry_join_wan") == expected
