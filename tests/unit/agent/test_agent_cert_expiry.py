"""Warnings of certificates that end, and the gauge."""

from __future__ import annotations

import json
import logging
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from certificates import server_files

from pyconsul.agent.cert_expiry import DAY_S, CertExpiryMonitor
from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.lib.pem_expiry import Certificate
from pyconsul.types.errors import BadRequestError


class Gauges:
    """Takes what is measured."""

    def __init__(self) -> None:
        self.days: list[int] = []

    def gauge(self, name: str, value: float) -> None:
        assert name == "agent.tls.cert.expiry"
        self.days.append(round(value / DAY_S))


def test_it_warns_once_a_day_from_thirty_days_on(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    [files] = server_files(tmp_path, "dc1")
    paths = {"ca_file": files.ca_file, "cert_file": files.cert_file}
    flags = parse_flags(["-dev", "-hcl", json.dumps(paths)], AGENT_FLAGS)
    config = build(flags, HostFacts("box", lambda: ["10.0.0.7"]))
    now = time.time()
    ends = CertExpiryMonitor(lambda: config, lambda: now)
    gauges = Gauges()
    for day in (0, 334, 336, 336.5, 337.5):
        now = time.time() + day * DAY_S
        ends(gauges)
    assert gauges.days[:3] == [365, 31, 29]
    assert ends.stats() == {files.cert_file: "27", files.ca_file: "1487"}
    assert ends.expiry_warning() == "a certificate expires in 27 days"
    said = [one.getMessage() for one in caplog.records]
    assert said == [
        f"certificate expires soon: file={files.cert_file} days={days}"
        for days in (28, 27)
    ]


def monitor(*certificates, **settings):
    text = json.dumps({"telemetry": {"certificate": settings}})
    flags = parse_flags(["-dev", "-hcl", text], AGENT_FLAGS)
    config = build(flags, HostFacts("box", lambda: ["10.0.0.7"]))
    made = CertExpiryMonitor(lambda: config, lambda: 0.0)
    made.sources.append(lambda: certificates)
    return made


def gauges_of(made):
    gauges = {}
    made(SimpleNamespace(gauge=gauges.__setitem__))
    return gauges


@pytest.mark.parametrize(
    ("days", "settings", "level"),
    [
        (90, {}, None),
        (89, {}, "INFO"),
        (29, {}, "WARNING"),
        (6, {}, "ERROR"),
        (29, {"critical_threshold_days": 30, "cache_duration": "5m"}, "ERROR"),
        (29, {"warning_threshold_days": 20}, "INFO"),
        (89, {"info_threshold_days": 60}, None),
        (6, {"enabled": False}, None),
    ],
)
def test_the_thresholds_set_the_log_level(caplog, days, settings, level):
    caplog.set_level(logging.INFO)
    made = monitor(Certificate("root", "id", days * DAY_S), **settings)
    gauges_of(made)
    assert bool(gauges_of(made)) == settings.get("enabled", True)
    text = f"the CA root expires soon, rotate it: root=id days={days}"
    logged = [(record.levelname, record.getMessage()) for record in caplog.records]
    assert logged == ([(level, text)] if level else [])


def test_the_report_has_each_readable_certificate_once():
    leaves = (
        Certificate("service", "web", 900, renewed_by=800),
        Certificate("service", "web", 600, renewed_by=500),
        Certificate("service", "late", 60, renewed_by=-1),
        Certificate("service", "hidden", 30, renewed_by=20),
    )
    reader = SimpleNamespace(service_read=lambda name: name != "hidden")
    report = monitor(*leaves).report(reader)
    assert [
        (row["name"], row["seconds_remaining"], row["severity"])
        for row in report["certificates"]
    ] == [("late", 60, "critical"), ("web", 600, "ok")]
    assert (report["summary"]["total"], report["summary"]["critical"]) == (2, 1)
    assert gauges_of(monitor(*leaves)) == {"leaf-certs.cert_expiry": 30}
    assert not monitor(*leaves, exclude_auto_renewable=True).report(reader)[
        "certificates"
    ]
    with pytest.raises(BadRequestError, match="enabled is false"):
        monitor(enabled=False).report(reader)


@pytest.mark.parametrize(
    ("ends", "cannot_sign"),
    [
        ({}, False),
        ({"root": 9, "signing": 6}, False),
        ({"root": 9, "signing": 4}, True),
        ({"root": 9}, True),
    ],
)
def test_a_leader_with_a_root_needs_a_valid_signing_certificate(ends, cannot_sign):
    monitor = CertExpiryMonitor(lambda: None, lambda: 5)
    monitor.sources.append(lambda: [Certificate(k, "id", at) for k, at in ends.items()])
    assert monitor.cannot_sign() is cannot_sign
