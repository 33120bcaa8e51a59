"""The help of the companion tools starts with one screen, and reaches every flag."""

import re
import shlex

import pytest

from pyconsul_client.commandline import run
from pyconsul_envconsul.cli import ENVCONSUL
from pyconsul_replicate.cli import REPLICATE
from pyconsul_template.cli import TEMPLATE


@pytest.fixture(params=[ENVCONSUL, TEMPLATE, REPLICATE], ids=["env", "template", "kv"])
def tool(request):
    return request.param


@pytest.fixture
def shown(tool, capsys):
    def show(*words):
        assert run(tool, "tool", words) == 0
        return capsys.readouterr().out

    return show


def described(text):
    return re.findall(r"(?m)^  -([\w-]+)(?:=<.*)?$", text)


def test_the_first_screen_has_working_examples_and_flags(tool, shown):
    text = shown("-h")
    first = text.partition("All flags, by group:")[0].strip()
    assert len(first.splitlines()) <= 24
    assert len(text.splitlines()) <= 120
    assert max(map(len, text.splitlines())) <= 80
    examples = re.findall(r"(?m)^ +\$ (.*)", first)
    assert len(examples) == 3
    assert re.search("-consul-token-file=.*CONSUL_HTTP_TOKEN", first)
    for example in examples:
        assert tool.read(shlex.split(example)[1:]).given
    takes_value = {f"-{flag.label}": flag.takes_value for flag in tool.flags()}
    for form in tool.common:
        assert form in first
        assert takes_value[form.partition("=")[0]] == ("=" in form)


def test_each_flag_is_named_and_described_in_its_group(tool, shown):
    index = shown("-h").partition("All flags, by group:")[2]
    listed = []
    for topic, names in re.findall(r"(?m)^  ([a-z-]+) +(.*(?:\n   .*)*)", index):
        labels = [name[1:] for name in names.split()]
        assert described(shown(f"-help={topic}")) == labels
        listed += labels
    every = [flag.label for flag in tool.flags()]
    assert sorted(listed) == sorted(described(shown("-help=all"))) == every


def test_the_ways_to_ask(shown):
    assert shown("-once", "-h", "consul") == shown("--help=consul")
    assert described(shown("-help=-log-level")) == ["log-level"]
    assert shown("-h", "nothing") == shown("status", "-help") == shown("-h")


def test_an_unknown_topic_is_an_error(tool, capfd):
    assert run(tool, "tool", ["-help=nope"]) != 0
    assert 'unknown help topic "nope"' in capfd.readouterr().err


def test_a_child_keeps_its_own_help_flag():
    assert ENVCONSUL.read(["ls", "-h", "all"]).operands == ["ls", "-h", "all"]
