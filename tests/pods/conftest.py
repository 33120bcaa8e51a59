import shutil
from contextlib import contextmanager

import pytest

from .bed import CACHE, ROOT
from .consul_images import import_images
from .consul_release import ConsulRelease
from .release import Release

pytest.register_assert_rewrite("pods.consul_switch")


@contextmanager
def keeping_logs(release, request):
    try:
        yield release
    finally:
        if release.writer:
            release.writer.stop()
        logs = CACHE / "logs" / request.path.stem
        shutil.rmtree(logs, ignore_errors=True)
        shutil.copytree("/var/log/pods", logs)
        (logs / "events").write_text(release.kubectl("get pods,events -A -o wide"))
        print(f"\nThe pods' logs are in {logs}.")


@pytest.fixture(scope="module")
def release(request):
    """Install the chart of the module's ``CHECKOUT``, and keep the logs at the end."""
    with keeping_logs(Release(), request) as release:
        if not getattr(request.module, "INSTALLS_ITSELF", False):
            release.install(getattr(request.module, "CHECKOUT", ROOT))
        yield release


@pytest.fixture(scope="module")
def consul_release(request):
    """Return a release of HashiCorp's chart, which the module's first test installs."""
    import_images(with_vault=getattr(request.module, "NEEDS_VAULT", False))
    with keeping_logs(ConsulRelease(), request) as release:
        yield release
