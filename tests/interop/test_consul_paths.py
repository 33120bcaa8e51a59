"""Every RPC method gives the same result over a mixed path as in Consul alone.

A field can also have the value that pyconsul alone gives it, and ``mixed_known.py``
lists each such difference between the programs.

``MIXED_METHODS`` selects methods by a regular expression, such as ``Intention|Status``.
"""

import itertools
import os
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from differential.servers import PROGRAMS, is_consul_1_22
from mixed_known import ALONE, MIXED
from mixed_path_cluster import MixedCluster
from mixed_requests import CONSUL_LACKS, READS, WRITES
from mixed_results import differences
from mixed_runs import observe
from real_consul import needs_new_consul

from pyconsul.calls.methods import METHODS
from pyconsul.types.errors import UNKNOWN_RPC_PREFIX

pytestmark = [pytest.mark.interop, pytest.mark.timeout(1800)]
STEPS = [*READS, *WRITES]
SELECTED = {one for one in METHODS if re.match(os.getenv("MIXED_METHODS", ""), one)}


def test_each_method_is_sent_or_listed_with_its_reason():
    assert sorted([*{step.method for step in STEPS}, *CONSUL_LACKS]) == sorted(METHODS)
    assert len({(step.method, step.name) for step in STEPS}) == len(STEPS)


@pytest.fixture(scope="module")
def observed(tmp_path_factory):
    """Return the observations of each pair of server programs."""
    if not is_consul_1_22():
        pytest.skip("CONSUL_NEW is older than 1.22")
    clusters = {
        pair: MixedCluster(tmp_path_factory.mktemp("-".join(pair)), *pair, PROGRAMS)
        for pair in itertools.product(PROGRAMS, repeat=2)
    }

    def run(cluster):
        with cluster:
            cluster.start()
            return observe(cluster, SELECTED)

    with ThreadPoolExecutor(len(clusters)) as pool:
        return dict(zip(clusters, pool.map(run, clusters.values()), strict=True))


def alone(observed, program):
    results = observed[program, program].results
    return {route: results[route, on] for route, on in results if set(on) == {program}}


def check_listed(found, known):
    unlisted = [one for one in found if not any(k.covers(*one) for k in known)]
    assert not unlisted, "\n".join(map(str, unlisted))
    if len(SELECTED) == len(METHODS):
        unused = [k for k in known if not any(k.covers(*one) for one in found)]
        assert unused == []


@needs_new_consul
def test_the_requests_cause_their_methods(observed):
    claimed = {step.method for step in STEPS if step.request} & SELECTED
    assert claimed - observed["pyconsul", "pyconsul"].sent == set()


@needs_new_consul
def test_consul_lacks_the_methods_that_are_not_sent(observed):
    errors = observed["consul", "consul"].unsent
    assert [name for name in errors if UNKNOWN_RPC_PREFIX not in errors[name]] == []


@needs_new_consul
def test_the_differences_of_pyconsul_alone_are_listed(observed):
    ours, theirs = alone(observed, "pyconsul"), alone(observed, "consul")
    found = [
        (step, token, route, *difference)
        for route, results in ours.items()
        for (step, token), result in results.items()
        for difference in differences(step, result, theirs[route][step, token])
    ]
    check_listed(found, ALONE)


@needs_new_consul
def test_a_mixed_path_adds_no_difference(observed):
    references = alone(observed, "consul"), alone(observed, "pyconsul")
    found = [
        (step, token, f"{route}: {', '.join(programs)}", *difference)
        for cluster in observed.values()
        for (route, programs), results in cluster.results.items()
        if len(set(programs)) > 1
        for (step, token), result in results.items()
        for difference in differences(
            step, result, *(one[route][step, token] for one in references)
        )
    ]
    check_listed(found, MIXED)
