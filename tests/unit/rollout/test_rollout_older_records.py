"""Records and caches that the tools wrote before rollouts had a ledger."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from pyconsul_client.queries import Kind, Query
from pyconsul_client.records import SEMAPHORE_FLAGS, KVPair
from pyconsul_envconsul.cache import Cache
from pyconsul_template.data.held import HeldViews
from pyconsul_toolkit.rollout.decision import decide
from pyconsul_toolkit.rollout.shared.ledger import Failure, Shared, Trial
from pyconsul_toolkit.rollout.shared.overview import Overview
from pyconsul_toolkit.rollout.shared.records import state_key
from pyconsul_toolkit.rollout.shared.stamps import Candidate, Input, Mark

PREFIX = "rollouts/web"
SAMPLE = json.loads(
    (Path(__file__).parents[2] / "data/rollout-before-ledger.json").read_text()
)
PAIRS = msgspec.convert(SAMPLE["keys"], list[KVPair])
BAD = next(pair for pair in PAIRS if pair.key == "app/MODE")
MARKS = {"prefix:app/": Mark("new", BAD.modify_index)}


def read_at(version):
    return Candidate(None, {n: Input(m, "") for n, m in MARKS.items()}, version)


def written(shared, older=lambda state: state):
    """Store the record, let an older writer change ``.lock``, and read it again."""
    values = {key: value for key, value, _ in shared.records(PREFIX)}
    values[state_key(PREFIX)] = msgspec.json.encode(older(shared.state))
    pairs = (
        KVPair(key=key, value=value, flags=SEMAPHORE_FLAGS, modify_index=1000)
        for key, value in values.items()
    )
    return Shared.of(PREFIX, pairs)


def test_the_status_is_the_same():
    overview = Overview.of(PREFIX, PAIRS)
    assert overview.progress == f"{PREFIX}: version 15, failed, 0 of 2 hosts updated"
    assert (
        overview.explanation
        == "Version 15 failed on web-2: the child exited with status 3."
    )
    hosts = [(host.status, host.is_older) for host in overview.hosts]
    assert hosts == [("failed", True), ("held", True)]


@pytest.mark.parametrize("is_start", [True, False])
def test_the_halt_holds_until_a_later_change_or_a_resume(is_start):
    overview, version = Overview.of(PREFIX, PAIRS), BAD.modify_index
    for shared in (overview.shared, written(overview.shared)):
        assert (
            decide(shared, read_at(version), {}, is_start=is_start).waits_for
            == "failure"
        )
        assert (
            decide(shared, read_at(version + 9), {}, is_start=is_start).action == "try"
        )
    assert decide(written(overview.resumed()), read_at(version), {}).action == "try"


def test_the_lock_keeps_its_format():
    (before,) = (pair.raw for pair in PAIRS if pair.key == state_key(PREFIX))
    assert Shared.of(PREFIX, PAIRS).records(PREFIX)[0][1] == before


def test_an_older_command_resumes_a_failure_of_the_ledger():
    failed = Shared().failed(Failure(version=15, changed=MARKS))
    assert written(failed).state.blocks(15)
    assert decide(written(failed), read_at(15), {}).waits_for == "failure"
    resumed = written(failed, lambda s: replace(s.started(15), failed_versions=()))
    assert decide(resumed, read_at(15), {}).action == "try"


def test_an_older_command_aborts_a_trial():
    begun = Shared().begun(Trial(id=1, version=15, changed=MARKS))
    aborted = written(begun, lambda s: replace(s.with_failed(15), halt="aborted"))
    assert aborted.ledger.trial is None
    assert decide(aborted, read_at(15), {}).failure.is_aborted


def test_the_caches_open(tmp_path):
    (path := tmp_path / "cache").write_text(SAMPLE["envconsul_cache"])
    path.chmod(0o600)
    cache = Cache(str(path))
    assert (cache.read(), cache.read_memory()) == ({b"MODE": b"good"}, b"")

    live = SimpleNamespace(ready=True, data=BAD, index=BAD.modify_index)
    held = HeldViews(SimpleNamespace(get=lambda _: live), PREFIX, "")
    held.load(SAMPLE["template_cache"].encode())
    result = held.get(Query("/v1/kv/app/MODE", (), Kind.KV_PAIR))
    held.accept(held.fallback())
    assert result.data.text == "good"
