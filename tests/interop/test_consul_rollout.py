"""Rollouts against Consul, which shows that they need only the public API."""

from contextlib import closing

import pytest
from real_consul import NewConsul, RealConsul, needs_consul, needs_new_consul
from rollouts.hosts import needs_haproxy, play_demo
from rollouts.incidents import INCIDENTS, Stage
from scale import scaled

pytestmark = pytest.mark.interop
both_versions = pytest.mark.parametrize(
    "kind",
    [
        pytest.param(RealConsul, marks=needs_consul),
        pytest.param(NewConsul, marks=needs_new_consul),
    ],
)


@both_versions
@pytest.mark.parametrize("incident", INCIDENTS[: scaled(2, len(INCIDENTS))])
def test_an_incident_is_repaired(tmp_path, kind, incident):
    consul = kind(tmp_path, "-dev")
    try:
        with closing(Stage(consul, tmp_path)) as stage:
            incident(stage)
    finally:
        consul.stop()


@needs_haproxy
@both_versions
def test_the_rollout_demo(tmp_path, kind):
    consul = kind(tmp_path, "-dev")
    try:
        agent = {"CONSUL_HTTP_ADDR": f"127.0.0.1:{consul.ports['http']}"}
        play_demo(dict.fromkeys(("app", "haproxy", "operator"), agent))
    finally:
        consul.stop()
