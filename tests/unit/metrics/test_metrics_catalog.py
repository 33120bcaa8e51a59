"""Every emitted metric is declared, and the Raft timings measure what they say."""

import re
from pathlib import Path

from pyconsul.agent.metrics.calls import TIMED
from pyconsul.agent.metrics.catalog import METRICS
from pyconsul.agent.metrics.raft_gauges import LogAge
from pyconsul.net.raft.meters import RaftMeters

SERVER = Path(__file__).parents[3] / "server"
CALL = re.compile(r'\b(gauge|counter|samples|add_total)\(\s*f?"([^"]+)"')
KINDS = {"gauge": {"Gauge"}, "samples": {"Timer", "Sample"}}


def test_every_metric_in_the_source_is_declared_with_its_type():
    calls = [("samples", name) for name in TIMED.values()]
    for path in SERVER.rglob("*.py"):
        calls += CALL.findall(path.read_text("utf-8"))
    assert len(calls) > 80
    undeclared = []
    for function, name in calls:
        # The Prometheus test checks the names that an f-string produces at run time.
        pattern = ".+".join(map(re.escape, re.split(r"\{.*?\}", name)))
        kinds = {one.kind for key, one in METRICS.items() if re.fullmatch(pattern, key)}
        if not kinds & KINDS.get(function, {"Counter"}):
            undeclared.append(name)
    assert undeclared == [], "declare them in agent/metrics/catalog.py"


def test_last_contact_counts_from_the_oldest_heartbeat_without_a_response():
    meters, samples = RaftMeters(), []
    meters.on_contact = samples.append
    for now in (1.0, 2.0):
        meters.heartbeat_sent("s2", now)
    for now in (2.5, 2.75):
        meters.heartbeat_answered("s2", now)
    meters.heartbeat_sent("s2", 10.0)
    meters.heartbeat_answered("s2", 10.25)
    meters.heartbeat_sent("s2", 11.0)
    meters.leadership_changed()
    meters.heartbeat_answered("s2", 99.0)
    assert samples == [1500, 250]


def test_the_log_age_follows_compaction_and_restores():
    age = LogAge()
    assert age.observe(1, 10, now=100) == 0
    assert age.observe(1, 20, now=110) == 10
    assert age.observe(1, 20, now=130) == 30
    assert age.observe(15, 30, now=140) == 30
    assert age.observe(501, 500, now=150) == 0
    for step in range(3000):
        oldest = age.observe(501, 501 + step, now=200 + step)
    assert oldest == 2999
