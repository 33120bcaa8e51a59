"""The snapshot agent's files, flags and documented keys."""

import json
import re
from functools import reduce
from pathlib import Path

import pytest

from pyconsul.backup.config import Config, load
from pyconsul.cli.commands.snapshot_agent import KEYS, configuration
from pyconsul.cli.main import load_command
from pyconsul_client.errors import SettingsError
from pyconsul_support.settings.schema import flagged

AGENT = load_command("snapshot agent")

ROOT = Path(__file__).parents[3]


def from_flags(*words):
    return configuration(AGENT.make_context("agent", list(words)))


def write(path, **snapshot_agent):
    path.write_text(json.dumps({"snapshot_agent": snapshot_agent}))
    return str(path)


def test_every_flag_sets_its_key():
    words = """
        -status-addr=v -interval=2m -retain=7 -service=v -deregister-after=2m
        -lock-key=v -max-failures=7 -local-scratch-path=v -log-level=v -syslog
        -syslog-facility=v -login-auth-method=v -login-bearer-token=v
        -login-bearer-token-file=v -login-meta=k=v -local-path=v -aws-access-key-id=v
        -aws-secret-access-key=v -aws-session-token=v -aws-iam-endpoint=v
        -aws-role-arn=v -aws-role-session-name=v -aws-web-identity-token-file=v
        -aws-sts-endpoint=v -aws-s3-region=v -aws-s3-endpoint=v -aws-s3-bucket=v
        -aws-s3-key-prefix=v -aws-s3-server-side-encryption -aws-s3-enable-kms
        -aws-s3-static-snapshot-name=v -aws-s3-force-path-style -aws-s3-kms-key=v
        -azure-blob-account-name=v -azure-blob-account-key=v -azure-blob-tenant-id=v
        -azure-blob-container-name=v -azure-blob-environment=v -gcs-bucket=v
        -azure-blob-service-principal-id=v -azure-blob-service-principal-secret=v
        -google-bucket=v -http-addr=v -token=v -token-file=v -datacenter=v -ca-file=v
        -ca-path=v -client-cert=v -client-key=v -tls-server-name=v -stale
    """.split()  # noqa: SIM905
    config = from_flags(*words)
    values = {"v": "v", "2m": 120, "7": 7, "": True, "k=v": {"k": "v"}}
    given = dict(word[1:].partition("=")[::2] for word in words)
    assert given.keys() == KEYS.keys()
    for flag, text in given.items():
        assert reduce(getattr, KEYS[flag].split("."), config) == values[text], flag


def test_files_are_merged_in_order_and_flags_override_them(tmp_path):
    (tmp_path / "agent.json").write_text('{"server": true}')
    (tmp_path / "agent.hcl").write_text("server = true")
    for name, snapshot in ("a", {"retain": 1, "service": "a"}), ("b", {"retain": 2}):
        write(
            tmp_path / f"{name}.json",
            snapshot=snapshot | {"interval": "5m"},
            backup_destinations={"local_storage": [{"path": f"/{name}"}]},
        )
    config = from_flags(f"-config-dir={tmp_path}", "-interval=0")
    assert (config.snapshot.retain, config.snapshot.service) == (2, "a")
    assert config.snapshot.interval == 0
    assert [one.settings.url for one in config.destinations()] == ["/a", "/b"]
    with pytest.raises(SettingsError, match='has a "snapshot_agent" object'):
        load([str(tmp_path / "agent.json")], {})


def test_login_metadata_of_files_and_flags_is_combined(tmp_path):
    write(tmp_path / "a.json", login={"meta": None})
    write(tmp_path / "b.json", login={"meta": {"a": "1", "b": "1"}})
    config = from_flags(f"-config-dir={tmp_path}", "-login-meta=b=2")
    assert config.login.meta == {"a": "1", "b": "2"}


def test_remote_storage_in_the_older_form_replaces_local_storage(tmp_path):
    path = write(
        tmp_path / "old.json",
        local_storage={"path": "."},
        aws_storage={"s3_bucket": "", "s3_key_prefix": "consul-snapshot"},
        google_storage={"bucket": "b"},
    )
    found = from_flags(f"-config-file={path}").destinations()
    assert [str(one) for one in found] == ["google_storage (gs://b)"]


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"snapshot": {"retian": 1}}, "unknown field `retian` in snapshot"),
        ({"snapshot": {"retain": -1}}, "snapshot.retain: expected"),
        ({"snapshot": {"interval": "daily"}}, "snapshot.interval: "),
        (
            {"snapshot": {"interval": "-1h"}},
            "snapshot.interval: a duration must not",
        ),
        ({"snapshot": {"deregister_after": "5s"}}, "snapshot.deregister_after: "),
        ({"snapshot": {"max_failures": 0}}, "snapshot.max_failures: must be"),
        ({"snapshot": {"service": ""}}, "snapshot.service: must not be empty"),
        ({"login": {"meta": {"a": []}}}, "login.meta: expected"),
        ({"login": {"auth_method": "k8s"}}, "login.auth_method: "),
        ({"aws_storage": {"s3_region": "r"}}, "aws_storage.s3_bucket: is required"),
        ({"google_storage": {"bucket": "gs://b"}}, "google_storage.bucket: must be"),
        ({"google_storage": {"bucket": "b", "endpoint": "ftp://h"}}, ".endpoint: "),
        ({"local_storage": {"path": "s3://b"}}, "local_storage.path: "),
        (
            {"backup_destinations": {"google_storage": [{"bucket": ""}]}},
            "backup_destinations.google_storage[0].bucket: is required",
        ),
        (
            {"backup_destinations": {"local_storage": [{"path": "a"}, {"path": "a"}]}},
            "local_storage[1]: duplicate",
        ),
        (
            {
                "backup_destinations": {"local_storage": [{"path": "a"}]},
                "google_storage": {"bucket": "b"},
            },
            "cannot be combined with backup_destinations",
        ),
    ],
)
def test_an_invalid_setting_is_named(tmp_path, given, message):
    with pytest.raises(SettingsError, match=re.escape(message)):
        load([write(tmp_path / "bad.json", **given)], {}).destinations()


def test_an_empty_bucket_flag_does_not_select_local_storage():
    with pytest.raises(SettingsError, match="-aws-s3-bucket: must not be empty"):
        from_flags("-aws-s3-bucket=")


def test_the_reference_lists_every_key_and_flag():
    page = (ROOT / "docs/reference/snapshot-agent.md").read_text()
    named = set(re.findall(r"[\w-]+", " ".join(re.findall("`([^`\n]+)`", page))))
    keys = {name for _, path, *_ in flagged(Config.keys) for name in path.split(".")}
    keys |= Config.keys.keys()
    assert keys - named == set()
    flags = (ROOT / "docs/reference/cli/snapshot.md").read_text()
    flags += (ROOT / "docs/reference/cli/README.md").read_text()
    named = set(re.findall(r"\| `(-[\w-]+)", flags))
    assert {f"-{flag.label}" for flag in AGENT.flags()} - named == set()


def test_the_documented_configuration_is_valid(tmp_path):
    page = (ROOT / "docs/how-to/operate/automated-backups.md").read_text()
    path = tmp_path / "example.json"
    path.write_text(re.search(r"```json\n(.*?)```", page, re.S)[1])
    assert len(load([str(path)], {}).destinations()) == 4


def test_the_systemd_unit_uses_existing_flags():
    unit = (ROOT / "contrib/systemd/pyconsul-snapshot.service").read_text()
    words = re.search(r"(?m)^ExecStart=\S+ snapshot agent (.*)", unit)[1].split()
    assert AGENT.make_context("agent", words).given == {"config-dir"}
