"""Compare the xDS resources of generated mesh set-ups with those of Consul.

    CONSUL_NEW=/path/to/consul python -m differential.xds [--first N] [--count N]

Envoy must accept each configuration of pyconsul, also after random entries are added.
``--record`` stores the set-ups and Consul's resources, which
``tests/e2e/mesh/test_mesh_recorded_xds.py`` replays.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import lzma
import os
import sys
import tempfile
from pathlib import Path
from random import Random

from mesh_proxies.envoy_validation import validation_error
from real_consul import NewConsul

from differential.entries import config_entry
from differential.values import Values
from differential.xds_comparison import compare, without_certificates
from differential.xds_runs import Datacenters
from differential.xds_setups import generate

RECORDING = Path(__file__).parents[1] / "data" / "consul-1.20" / "xds-generated.json.xz"
REGRESSIONS = (110, 662913, 662925)
"""Seeds with settings that once differed. They are the last cases of the recording."""
_RANDOM_KINDS = (
    *("service-defaults", "service-resolver", "service-router", "service-splitter"),
    *("service-intentions", "proxy-defaults", "mesh"),
)


def record(consul, setup, quiet_s=1.5):
    """Return a case: a set-up with the resources that Consul generates for it."""
    with consul.applied(setup) as rejected:
        resources = without_certificates(consul.resources(setup, quiet_s=quiet_s))
    # Consul never configures a few ingress gateways, which leaves nothing to compare.
    proxies = {
        name: kind
        for name, kind in setup["proxies"].items()
        if kind != "ingress-gateway" or any(resources[name].values())
    }
    setup = setup | {"proxies": proxies}
    return {"setup": setup, "rejected": rejected, "resources": resources}


def problems(ours, case, folder, quiet_s=1.5):
    """Return how pyconsul differs from a case, and what Envoy rejects."""
    setup = case["setup"]

    def differences(resources):
        return compare(setup, case["resources"], resources)

    with ours.applied(setup) as rejected:
        if rejected != case["rejected"]:
            return [f"Consul rejects the requests {case['rejected']}, not {rejected}"]
        resources = ours.resources(setup, lambda got: not differences(got), quiet_s)
    errors = (validation_error(own, folder) for own in resources.values())
    return [*differences(resources), *filter(None, errors)]


def with_random_entries(setup, seed):
    """Return a set-up that also has entries generated from the kinds' declarations."""
    values = Values(Random(seed), oddity=0.02)
    kinds = values.random.sample(_RANDOM_KINDS, 3)
    entries = (config_entry(values, kind, changes=6, invalid=0) for kind in kinds)
    added = [["/v1/config", entry] for entry in entries]
    for _, entry in added:  # Envoy opens the file.
        if "Path" in entry.get("AccessLogs", ()):
            entry["AccessLogs"]["Path"] = os.devnull
    return setup | {"requests": setup["requests"] + added}


def rejections(ours, setup, folder, quiet_s):
    """Return what Envoy rejects of the resources that pyconsul generates."""
    with ours.applied(setup):
        resources = ours.resources(setup, quiet_s=quiet_s)
    errors = (validation_error(own, folder) for own in resources.values())
    return [*filter(None, errors)]


def main():
    """Compare the set-ups, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=200, help="the number of set-ups")
    parser.add_argument("--record", action="store_true", help="replace the recording")
    parser.add_argument("--only", type=int, nargs="+", help="run only these seeds")
    options = parser.parse_args()
    if not NewConsul.PROGRAM[0]:
        parser.error("set CONSUL_NEW to the path of Consul 1.20 or later")
    cases, failed = [], 0
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        consul = Datacenters(stack, folder / "consul", NewConsul)
        ours = Datacenters(stack, folder / "pyconsul")
        seeds = options.only or range(options.first, options.first + options.count)
        for seed in (*seeds, *REGRESSIONS) if options.record else seeds:
            case = record(consul, generate(seed), quiet_s=0.7)
            if found := problems(ours, case, folder):  # One side might have been slow.
                case = record(consul, generate(seed), quiet_s=3)
                found = problems(ours, case, folder, quiet_s=3)
            extended = with_random_entries(case["setup"], seed)
            if rejections(ours, extended, folder, quiet_s=0.4):  # Endpoints can lag.
                found += rejections(ours, extended, folder, quiet_s=3)
            cases.append(case)
            if seed % 10 == 0:
                print(f"seed {seed}: {len(cases)} set-ups", flush=True)
            failed += bool(found)
            for problem in found:
                print(f"seed {seed}: {problem}", flush=True)
            if omitted := generate(seed)["proxies"].keys() - case["setup"]["proxies"]:
                print(f"seed {seed}: Consul sent nothing to {omitted.pop()}")
    print(f"{failed} of {len(cases)} mesh set-ups differ")
    if options.record:
        RECORDING.write_bytes(lzma.compress(json.dumps(cases).encode()))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
