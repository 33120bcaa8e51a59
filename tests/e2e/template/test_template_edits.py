"""An edit of a template waits for a reload, unless the tool has written it."""

import signal

import pytest
from running_agent import free_port
from template_process import run, until, write

NOTICE = "has changed; reload the tool to apply the edit"


@pytest.mark.parametrize("edited", ["in.j2", "part.j2"])
def test_a_half_copied_file_does_not_go_live(agent, start, tmp_path, edited):
    text = '{{ key("a") }} {% if key("a") != "1" %}{% include "part.j2" %}{% endif %}.'
    (tmp_path / "in.j2").write_text(text)
    (tmp_path / "part.j2").write_text("rule")
    agent.put("/v1/kv/a", b"1")
    tool = start(write(tmp_path, {"source": "in.j2", "destination": "out"}))
    tool.wrote("out", "1 .")
    (tmp_path / edited).write_text("half")
    tool.said(f"{edited} {NOTICE}")
    agent.put("/v1/kv/a", b"2")
    tool.wrote("out", "2 rule.")
    tool.send(signal.SIGHUP)
    tool.wrote("out", "half" if edited == "in.j2" else "2 half.")


def test_an_added_template_waits_for_a_reload(start, tmp_path):
    (tmp_path / "in").mkdir()
    (tmp_path / "in/a.j2").write_text("a")
    tool = start(write(tmp_path, {"source": "in", "destination": "out"}))
    tool.wrote("out/a", "a")
    (tmp_path / "in/b.j2").write_text("b")
    tool.said(NOTICE)
    assert not (tmp_path / "out/b").exists()
    tool.send(signal.SIGHUP)
    tool.wrote("out/b", "b")


def test_a_rendered_source_is_followed_without_other_edits(agent, start, tmp_path):
    (tmp_path / "in.j2").write_text("old")
    (tmp_path / "part.j2").write_text("rule")
    agent.put("/v1/kv/source", b'one {% include "part.j2" %}')
    fetch = {"contents": "{{ key('source') }}", "destination": "in.j2"}
    tool = start(write(tmp_path, fetch, {"source": "in.j2", "destination": "out"}))
    tool.wrote("out", "one rule")
    (tmp_path / "part.j2").write_text("half")
    tool.said(f"part.j2 {NOTICE}")
    agent.put("/v1/kv/source", b'two {% include "part.j2" %}')
    tool.wrote("out", "two rule")
    assert f"in.j2 {NOTICE}" not in tool.text()


def test_a_rendered_directory_of_sources_is_followed(agent, start, tmp_path):
    (tmp_path / "in").mkdir()
    agent.put("/v1/kv/sources/a.j2", b"{{ 1 + 1 }}")
    fetch = {
        "contents": "{{ item.value }}",
        "for_each": "ls('sources')",
        "destination": "in/{{ item.key }}",
    }
    tool = start(write(tmp_path, fetch, {"source": "in", "destination": "out"}))
    tool.wrote("out/a", "2")
    agent.put("/v1/kv/sources/a.j2", b"{{ 1 + 2 }}")
    tool.wrote("out/a", "3")
    agent.put("/v1/kv/sources/b.j2", b"b")
    tool.wrote("out/b", "b")


def test_status_fails_from_a_rejected_reload_until_the_next(start, tmp_path):
    (source := tmp_path / "in.j2").write_text("one")
    block = {"source": "in.j2", "destination": "out"}
    config = write(tmp_path, block, status_addr=f"127.0.0.1:{free_port()}")
    tool = start(config)
    tool.wrote("out", "one")
    source.write_text("{{ two")
    tool.send(signal.SIGHUP)
    tool.said("keeping the previous configuration")
    failed = run(tmp_path, "status", config)
    assert failed.returncode == 14
    assert "reload: it was rejected" in failed.stdout
    source.write_text("two")
    tool.send(signal.SIGHUP)
    tool.wrote("out", "two")
    until("status succeeds", lambda: run(tmp_path, "status", config).returncode == 0)
