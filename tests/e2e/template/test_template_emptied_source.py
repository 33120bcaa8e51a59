"""A watched template whose file has become empty keeps its previous text."""

import signal

import pytest
from template_process import write

WATCH = "-watch-templates"
WARNING = "is empty; keeping its previous text"


@pytest.mark.parametrize(
    ("name", "empty", "more"),
    [
        ("in.ctmpl", "", {}),
        ("in.j2", "\n", {}),
        ("in.j2", "", {"rollout": {"lock": "rollouts/a", "templates": True}}),
    ],
)
@pytest.mark.open_agent
def test_the_text_stays_until_an_edit_or_a_reload(
    agent, start, tmp_path, name, empty, more
):
    source = tmp_path / name
    lookup = '{{ key "a" }}' if name.endswith("ctmpl") else '{{ key("a") }}'
    source.write_text(f"one {lookup}")
    agent.put("/v1/kv/a", b"1")
    tool = start(write(tmp_path, {"source": name, "destination": "out"}, **more), WATCH)
    tool.wrote("out", "one 1")
    source.write_text(empty)
    tool.said(WARNING)
    agent.put("/v1/kv/a", b"2")
    tool.wrote("out", "one 2")
    source.write_text(f"two {lookup}")
    tool.wrote("out", "two 2")
    warnings = tool.text().count(WARNING)
    source.write_text(empty)
    tool.said(WARNING, warnings + 1)
    tool.send(signal.SIGHUP)
    tool.wrote("out", empty)


def test_an_included_file_can_change_and_become_empty(start, tmp_path):
    source, part = tmp_path / "in.j2", tmp_path / "part.j2"
    source.write_text('main {% include "part.j2" %}')
    part.write_text("part")
    tool = start(write(tmp_path, {"source": "in.j2", "destination": "out"}), WATCH)
    tool.wrote("out", "main part")
    source.write_text("")
    tool.said(WARNING)
    part.write_text("")
    tool.wrote("out", "main ")


def test_a_template_can_start_empty(start, tmp_path):
    (source := tmp_path / "in.j2").touch()
    tool = start(write(tmp_path, {"source": "in.j2", "destination": "out"}), WATCH)
    tool.wrote("out", "")
    source.write_text("text")
    tool.wrote("out", "text")
    assert WARNING not in tool.text()
