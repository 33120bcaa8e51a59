"""What people wrote that Envoy would refuse, with all that comes with it."""

from __future__ import annotations

from typing import Any

import pytest

from pyconsul.entry_kinds.service_resolver import (
    LeastRequestConfig,
    LoadBalancer,
    RingHashConfig,
)
from pyconsul.mesh.envoy.clusters import load_balancing
from pyconsul.mesh.envoy.settings import milliseconds, parse_custom_json, upstream
from pyconsul.types.durations import SECOND
from pyconsul.types.proxy_config import Upstream


@pytest.mark.parametrize("given", [-4, 1e300, 1 << 40, "x", "9" * 5000, True, None])
def test_numbers_out_of_range_count_for_nothing(given: Any) -> None:
    assert milliseconds({"a": given}, "a") == 5 * SECOND
    config = {"limits": {"max_connections": given}, "connect_timeout_ms": given}
    found = upstream(Upstream(destination_name="api", config=config), "")
    assert (found.limits, found.timeout) == ((), 0)


def test_limits_may_be_texts_and_zero() -> None:
    limits = {"max_connections": "5", "max_pending_requests": 0}
    found = upstream(Upstream(destination_name="a", config={"limits": limits}), "")
    assert found.limits == (("max_connections", 5), ("max_pending_requests", 0))


@pytest.mark.parametrize("given", ["{}", "[]", "{", '{"name": 5}'])
def test_own_resources_need_a_name(given: str) -> None:
    with pytest.raises(ValueError, match="envoy_cluster_json: "):
        parse_custom_json(given, "envoy_cluster_json")


def test_balancers_are_made_to_fit() -> None:
    ring = RingHashConfig(minimum_ring_size=100, maximum_ring_size=10)
    found = load_balancing(LoadBalancer(policy="ring_hash", ring_hash_config=ring))
    sizes = {"minimum_ring_size": 10, "maximum_ring_size": 10}
    assert found == {"lb_policy": "RING_HASH", "ring_hash_lb_config": sizes}
    ring = RingHashConfig(minimum_ring_size=9 << 20)
    found = load_balancing(LoadBalancer(policy="ring_hash", ring_hash_config=ring))
    assert found["ring_hash_lb_config"] == {}
    for count, shown in ((0, {}), (1, {"choice_count": 2}), (5, {"choice_count": 5})):
        least = LeastRequestConfig(choice_count=count)
        given = LoadBalancer(policy="least_request", least_request_config=least)
        assert load_balancing(given)["least_request_lb_config"] == shown
