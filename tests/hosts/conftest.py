import contextlib
import os
from pathlib import Path

import pytest

from . import images, traffic
from .host import Host
from .isolation import SCRATCH
from .serving_cluster import ServingCluster


class _Network:
    """The booted hosts. All groups of tests use the same names and addresses."""

    def __init__(self):
        self.hosts = []
        self.cluster = None

    def boot(self, name, address):
        host = Host(name, address)
        self.hosts.append(host)
        host.boot()
        return host

    def clear(self):
        self.cluster = None
        with contextlib.ExitStack() as stack:
            while self.hosts:
                stack.callback(self.hosts.pop().close)


_network = _Network()


def _pack(variant):
    assert SCRATCH in os.environ, "run these tests with `make test-hosts`"
    output = Path(os.environ[SCRATCH], f"package-{variant}")
    output.mkdir()
    return images.package(output, variant=variant)


@pytest.fixture(scope="package")
def package():
    return _pack("basic")


@pytest.fixture(scope="package")
def full_package():
    """The variant that can configure Envoy."""
    yield _pack("full")
    _network.clear()


@pytest.fixture(scope="module")
def boot(package):
    """Boots hosts that only the tests of one file use."""
    _network.clear()
    yield _network.boot
    _network.clear()


@pytest.fixture
def dc(full_package):
    """The shared cluster, which is rebuilt after a test has failed or used it up."""
    if not (_network.cluster and _network.cluster.is_reusable):
        _network.clear()
        _network.cluster = ServingCluster(_network.boot, full_package)
    return _network.cluster


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    # The report takes the results from a worker to the process that prints them.
    report.user_properties += [("procedure", str(each)) for each in traffic.results]
    traffic.results.clear()
    if report.failed:
        hosts = _network.hosts
        report.sections += [(f"Journal of {h.name}", h.warnings()) for h in hosts]
        if _network.cluster:
            _network.cluster.is_reusable = False
    return report


def pytest_terminal_summary(terminalreporter):
    results = [
        value
        for outcome in ("passed", "failed")
        for report in terminalreporter.stats.get(outcome, [])
        for name, value in report.user_properties
        if name == "procedure"
    ]
    if results:
        terminalreporter.section("procedures under traffic")
        for result in sorted(results):
            terminalreporter.line(result)
