"""`kv sync` and `kv import` keep the spelling of each scalar, at every depth."""

import json
import random

import pytest
from scale import scaled

from pyconsul.config.kv_files import entries
from pyconsul.types.records import DirEntry
from pyconsul.ui.kv.bulk import encode_export
from pyconsul_replicate.sync.documents import expand

ROUNDS = 20 * scaled(18, 500)
JSON_WORDS = ["true", "false", "3.10", "-0", "1E5", "1234e56", "1e999", "9" * 50]
YAML_WORDS = "NO no Off yes True 01234 0x1F 0o17 1_000 +1 .5 1. .inf .NaN 2026-01-05 é"


def scalar(rng, is_json):
    """Return a scalar's source and its text."""
    if rng.random() < 0.2:
        text = rng.choice(("NO", "3.10", "null", "", 'a "b"\n', "ü, ]"))
        return json.dumps(text), text
    if is_json or rng.random() < 0.3:
        word = rng.choice((*JSON_WORDS, f"{rng.randrange(99)}.{rng.randrange(99)}0"))
    elif rng.random() < 0.5:
        word = rng.choice(YAML_WORDS.split())
    else:
        word = rng.choice("0019") + "".join(
            rng.choices("0189._exo", k=rng.randrange(5))
        )
    return word, word


def node(rng, is_json, depth):
    """Return a value's source in flow style, and the value with texts as scalars."""
    kind = rng.choice(("list", "map", "scalar")) if depth < 4 else "scalar"
    if kind == "scalar":
        return scalar(rng, is_json)
    items = [node(rng, is_json, depth + 1) for _ in range(rng.randrange(1, 4))]
    if kind == "list":
        return f"[{', '.join(s for s, _ in items)}]", [value for _, value in items]
    pairs = dict(zip(("on", "010", "1.50"), items, strict=False))
    quote = json.dumps if is_json else str
    source = ", ".join(f"{quote(name)}: {s}" for name, (s, _) in pairs.items())
    return f"{{{source}}}", {name: value for name, (_, value) in pairs.items()}


def as_texts(value):
    if isinstance(value, list):
        return [as_texts(item) for item in value]
    if isinstance(value, dict):
        return {name: as_texts(item) for name, item in value.items()}
    return json.dumps(value) if isinstance(value, bool) else value


def check(stored, key, expected):
    """Remove the keys of ``expected`` from ``stored``, and compare their values."""
    if isinstance(expected, dict):
        for name, inner in expected.items():
            check(stored, f"{key}/{name}", inner)
    elif isinstance(expected, list):
        parsed = json.loads(
            stored.pop(key), parse_int=str, parse_float=str, parse_constant=pytest.fail
        )
        assert as_texts(parsed) == expected
    else:
        assert stored.pop(key).decode() == expected


@pytest.mark.parametrize("suffix", ["json", "yaml"])
def test_scalars_survive_a_round_trip(suffix):
    for seed in range(ROUNDS):
        source, expected = node(random.Random(seed), suffix == "json", 0)
        data = (f'{{"k": {source}}}' if suffix == "json" else f"k: {source}").encode()
        synced = {name[1:]: value for name, value in expand(f"a.{suffix}", data)}
        assert {entry.key: entry.value for entry in entries(data)} == synced
        check(synced, "k", expected)
        assert synced == {}


def test_a_list_keeps_json_s_types():
    data = b"- [NO, 3.10, 01234, true, 'true', ~, {a: 1}]"
    expected = b'[["NO", 3.10, "01234", true, "true", null, {"a": 1}]]'
    assert expand("a.yaml", data) == [("", expected)]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a: 1\n---\nb: 2\n", "line 3: .* move each document to its own file"),
        ("a: !secret word\n", "line 1: tags are not supported"),
        ("a: !Join [b, c]\n", "line 1: tags are not supported"),
        ('{"a": 1,\n"a": 2}', 'line 2: key "a" already set'),
        ("a/b: 1\na: {b: 2}\n", 'key "a/b" is set twice'),
        ('{"a": ' + "[" * 400 + "]" * 400 + "}", "nested too deeply"),
        ('[{"key": "a", "ttl": "soon"}]', "the ttl of key a must be a duration"),
    ],
    ids=lambda text: text[:12],
)
def test_an_import_rejects_what_it_would_lose(text, message):
    with pytest.raises(ValueError, match=message):
        entries(text.encode())


def test_an_export_of_the_web_ui_keeps_ttls():
    stored = [DirEntry(key="a", value=b"1", ttl=90 * 10**9), DirEntry(key="b")]
    assert entries(encode_export(stored)) == [
        ("a", 0, b"1", "1m30s"),
        ("b", 0, b"", ""),
    ]


def test_properties_follow_java_s_rules():
    text = (
        "# note\n! note\ndb.host = db1\nzip: 01234\nv 3.10\nflag\n"
        "list=a,\\\n   b\nname=M\\u00fcller é\nurl=http://h/#a=b\na\\ b=C:\\\\tmp\n"
    )
    assert dict(expand("a.properties", text.replace("\n", "\r\n").encode())) == {
        "/db.host": b"db1",
        "/zip": b"01234",
        "/v": b"3.10",
        "/flag": b"",
        "/list": b"a,b",
        "/name": "Müller é".encode(),
        "/url": b"http://h/#a=b",
        "/a b": b"C:\\tmp",
    }


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("a=3", 'key "a" is already set'),
        ("p=C:\\users", "needs four hexadecimal digits"),
        ("p=\\ud83d", "half of a surrogate pair"),
        ("```", "Markdown code fence"),
        ("[db]", "has no sections"),
        ("; note", "a comment must start with #"),
        ("export b=1", 'remove "export"'),
        ("b\xa0= 1", "invisible character U.00A0"),
        ("<<<<<<< HEAD", "merge conflict"),
    ],
)
def test_an_ambiguous_property_is_rejected(line, message):
    with pytest.raises(ValueError, match=f"line 3: .*{message}"):
        expand("a.properties", f"a=1\\\n2\n{line}\n".encode())
