"""Each of Consul's metrics is declared, or the manual lists it as missing.

``test_prometheus_alerts.py`` checks that a cluster emits the declared metrics.
"""

import fnmatch
import json
import re

import pytest
from consul_names import ROOT, inventory, manual_table

from pyconsul.agent.metrics.catalog import METRICS
from pyconsul.agent.metrics.process import process_metrics

CONSUL = inventory("metrics", "sources")


def for_prometheus(names):
    return {re.sub("[.-]", "_", name) for name in names}


def emitted():
    return for_prometheus(METRICS) | {metric.name for metric in process_metrics()}


def listed(rows=None):
    table = manual_table("Missing metrics")[:rows]
    return for_prometheus(name for names, _ in table for name in names)


def test_the_manual_lists_exactly_the_missing_metrics():
    known = emitted().union(*CONSUL.values())
    matches = {pattern: fnmatch.filter(known, pattern) for pattern in listed()}
    assert set().union(*matches.values()) == known - emitted()
    assert [pattern for pattern, names in matches.items() if not names] == []


@pytest.mark.parametrize("dashboard", ["datadog", "zabbix", "grafana"])
def test_a_dashboard_lacks_only_the_metrics_of_the_first_three_rows(dashboard):
    missing = set(CONSUL[dashboard]) - emitted()
    assert missing == {name for p in listed(3) for name in fnmatch.filter(missing, p)}


def test_the_manual_lists_exactly_the_missing_labels():
    path = ROOT / "tests/data/consul-1.20/metric-labels.json"
    recorded, missing = json.loads(path.read_text()), {}
    for name, metric in METRICS.items():
        labels = recorded.get(for_prometheus([name]).pop(), ())
        if lacking := [label for label in labels if label not in metric.labels]:
            missing[name] = lacking
    rows = manual_table("Missing labels")
    assert missing == {name: labels for names, labels, _ in rows for name in names}
