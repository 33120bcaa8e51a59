import contextlib
import os
from pathlib import Path

import pytest

from . import images
from .host import Host
from .isolation import SCRATCH

_hosts = []


@pytest.fixture(scope="package")
def package():
    assert SCRATCH in os.environ, "run these tests with `make test-hosts`"
    return images.package(Path(os.environ[SCRATCH]))


@pytest.fixture(scope="module")
def boot(package):
    with contextlib.ExitStack() as stack:

        def boot(name, address):
            host = stack.enter_context(contextlib.closing(Host(name, address)))
            _hosts.append(host)
            host.boot()
            return host

        yield boot
        _hosts.clear()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if report.failed:
        report.sections += [(f"Journal of {h.name}", h.warnings()) for h in _hosts]
    return report
