"""Settings: layers, sides and their tokens, what is refused."""

from __future__ import annotations

from pathlib import Path

import pytest
from replicate_fakes import QUIET

from pyconsul_client.errors import FlagError, SettingsError
from pyconsul_replicate.cli import REPLICATE
from pyconsul_replicate.config import Config, load
from pyconsul_replicate.runner import Runner
from pyconsul_replicate.status.page import JobsPage
from pyconsul_support.runtime.logger import ToolLogger


def read(*argv: str, **environ: str) -> Config:
    return load(REPLICATE.read(argv), environ)


def settings(folder: Path, text: str, name: str = "c.hcl") -> str:
    (folder / name).write_text(text)
    return f"-config={folder / name}"


def test_flags_beat_files_and_lists_append(tmp_path: Path) -> None:
    file = settings(
        tmp_path,
        """
        status_dir = "of/file"
        max_deletes = 7
        exclude { source = "app/x" }
        exclude_matches { pattern = "*/tmp" }
        prefix {
          source = "app/"
          datacenter = "dc1"
        }
        wait = "1s:3s"
        """,
    )
    config = read(
        file, "-status-dir=of/flag", "-exclude=app/y", "-exclude-match=re:z$",
        "-prefix=other@dc3:moved", "-no-delete",
    )  # fmt: skip
    assert config.job.status_dir == config.rules.status_dir == "of/flag"
    assert config.rules.excludes == ("app/x", "app/y")
    assert config.rules.patterns == ("*/tmp", "re:z$")
    assert config.rules.max_deletes == 7
    assert not config.rules.delete
    found = [(p.source, p.datacenter, p.destination) for p in config.pairs]
    assert found == [("app/", "dc1", "app/"), ("other", "dc3", "moved")]
    assert config.job.settle == (1.0, 3.0)
    assert read(file, "-once").job.settle == (0.0, 0.0)


def test_a_token_does_not_follow_to_another_agent(tmp_path: Path) -> None:
    file = settings(
        tmp_path,
        """
        consul { token = "common" }
        source { address = "src:1" }
        destination { address = "one:1" }
        destination {
          address = "two:2"
          token = "two"
          datacenter = "dc7"
        }
        """,
    )
    config = read(file, CONSUL_HTTP_TOKEN="env")
    assert config.source_side is not None
    assert config.source_side.options.token == ""
    tokens = [side.options.token for side in config.destinations]
    assert tokens == ["", "two"]
    assert config.destinations[1].datacenter == "dc7"
    one = read("-dest-addr=one:1", "-consul-token=t")
    assert [side.options.token for side in one.destinations] == ["t"]
    plain = read(CONSUL_HTTP_ADDR="env:9", CONSUL_HTTP_TOKEN="e")
    assert plain.destinations[0].options.url == "http://env:9"
    assert plain.destinations[0].options.token == "e"
    given = read("-source-addr=s:1", "-source-token=x", CONSUL_HTTP_TOKEN="e")
    assert given.source_side is not None
    assert given.source_side.options.token == "x"


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('colour = "red"', "colour"),
        ('prefix { source = "app" }', "missing datacenter"),
        ('prefix { datacenter = "dc1" }', "missing source"),
        ('prefix { surce = "x" }', "surce"),
        ('exclude_matches { pattern = "re:(" }', "bad pattern"),
        ('max_deletes = "-1"', "max_deletes"),
        ('exec { command = "x" }', "exec"),
    ],
)
def test_settings_that_are_wrong(tmp_path: Path, text: str, words: str) -> None:
    with pytest.raises(SettingsError, match=words):
        read(settings(tmp_path, text))


@pytest.mark.parametrize("second", ["b@dc1:x", "b@dc1:x/y", "b/@dc1:x/", "b@dc1:/"])
def test_destinations_that_overlap(second: str) -> None:
    with pytest.raises(SettingsError, match="overlap"):
        read("-prefix=a@dc1:x", f"-prefix={second}")
    assert len(read("-prefix=a@dc1:x", "-prefix=b@dc1:x2").pairs) == 2


def test_a_prefix_without_a_datacenter_needs_a_source() -> None:
    with pytest.raises(FlagError, match="missing datacenter"):
        read("-prefix=app")
    assert read("-prefix=app:copy", "-source-addr=s:1").pairs[0].destination == "copy"


def test_a_daemon_tries_for_ever_unless_told() -> None:
    assert read("-prefix=a@dc1").consul.retry.max_retries(once=False) is None
    retry = read("-prefix=a@dc1", "-consul-retry-attempts=3").consul.retry
    assert retry.max_retries(once=False) == 3


def test_the_status_page() -> None:
    config = read('-prefix=a"b@dc1', "-dest-addr=x:1", "-dest-addr=y:2")
    runner = Runner(config, ToolLogger(QUIET))
    status, _, body = JobsPage(runner.jobs)("/metrics")
    assert status == 200
    line = (
        'pyconsul_replicate_written_total{source="a\\"b",datacenter="dc1",'
        'destination="a\\"b",to="http://x:1"} 0'
    )
    assert line in body.decode()
    assert JobsPage(runner.jobs)("/health")[0] == 503
    assert b'"written": 0' in JobsPage(runner.jobs)("/status")[2]
    assert JobsPage(runner.jobs)("/other")[0] == 404
