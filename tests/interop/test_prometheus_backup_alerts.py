"""The alerts for backups, the audit log and rollouts, evaluated by promtool."""

import json
import subprocess

import pytest
from foreign import needs
from typed_docs import ROOT

pytestmark = [pytest.mark.interop, needs("promtool")]
DROPPED, FAILING = "consul_audit_dropped", "consul_audit_failing"


def instance(name, leader, saved_at, up="1x60"):
    """Return one sample a minute of a snapshot agent with a 10-minute interval."""
    labels = f'job="consul-snapshot",instance="{name}"'
    saved = "pyconsul_snapshot_last_success_timestamp_seconds"
    return {
        f"up{{{labels}}}": up,
        f"pyconsul_snapshot_leader{{{labels}}}": leader,
        f"pyconsul_snapshot_interval_seconds{{{labels}}}": "600x60",
        f'{saved}{{{labels},destination="/{name}"}}': saved_at,
    }


CASES = {
    "nothing is scraped": ({}, ""),
    "healthy": (instance("a", "1x60", "0+60x60") | instance("b", "0x60", "0x60"), ""),
    "old backup": (instance("a", "1x60", "60x60"), "ConsulBackupMissing"),
    "the leader keeps stepping down": (
        instance("a", "1 1 1 0 " * 15 + "1", "0x60"),
        "ConsulBackupMissing",
    ),
    "no leader": (instance("a", "0x60", "0x60"), "ConsulBackupsStopped"),
    "all are down": (instance("a", "1x5", "60x5", "1x5 0x55"), "ConsulBackupsStopped"),
    "events are dropped": ({DROPPED: "0x55 3x5"}, "ConsulAuditEventsDropped"),
    "dropped from the start": ({DROPPED: "_x56 3x4"}, "ConsulAuditEventsDropped"),
    "dropped long ago": ({DROPPED: "0x5 3x55", FAILING: "0x60"}, ""),
    "a sink fails": ({FAILING: "0x50 1x10"}, "ConsulAuditSinkFailing"),
    **{
        f"{tool} {gauge} {values}": (
            {f'{tool}_rollout_{gauge}{{prefix="rollouts/web"}}': values},
            alert,
        )
        for tool in ("envconsul", "pyconsul_template")
        for gauge, values, alert in [
            ("halted", "0x50 1x10", "ConsulRolloutHalted"),
            ("halted", "1x50 0x10", ""),
            ("waiting_to_start", "0x40 1x20", "ConsulRolloutHostsCannotStart"),
            ("waiting_to_start", "0x55 1x5", ""),
        ]
    },
}


def test_each_case_fires_exactly_its_alert(tmp_path):
    tests = [
        {
            "name": name,
            "interval": "1m",
            "input_series": [{"series": k, "values": v} for k, v in series.items()],
            "promql_expr_test": [
                {
                    "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
                    "eval_time": "1h",
                    "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1}]
                    if alert
                    else [],
                }
            ],
        }
        for name, (series, alert) in CASES.items()
    ]
    rules = [str(ROOT / "contrib/prometheus/alerts.yml")]
    path = tmp_path / "tests.yml"
    path.write_text(json.dumps({"rule_files": rules, "tests": tests}))
    done = subprocess.run(
        ["promtool", "test", "rules", path], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
