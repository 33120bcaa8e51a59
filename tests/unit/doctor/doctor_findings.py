"""Run a check of the doctor on given responses."""

from __future__ import annotations

import msgspec

from pyconsul.doctor.checks import CHECKS
from pyconsul.doctor.cluster import Cluster
from pyconsul.doctor.findings import Thresholds


def findings(check, responses):
    def get(path):
        body = responses.get(path.removeprefix("/v1/").partition("?")[0])
        return (404, {}, b"") if body is None else (200, {}, msgspec.json.encode(body))

    return list(CHECKS[check](Cluster(get), Thresholds(now=0)))
