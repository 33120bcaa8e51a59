import shutil
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from .bed import CACHE, ROOT
from .consul_images import import_images
from .consul_release import ConsulRelease
from .release import Release

pytest.register_assert_rewrite("pods.consul_switch")

POD_LOGS = Path("/var/log/pods")
LINKED_LOGS = Path("/var/log/linked-pods")


def link_logs(done):
    """Link each log, because the kubelet deletes it together with its pod."""
    LINKED_LOGS.mkdir(exist_ok=True)
    is_last = False
    while not is_last:
        is_last = done.wait(1)
        for log in POD_LOGS.glob("*/*/*.log"):
            link = LINKED_LOGS / log.relative_to(POD_LOGS)
            link.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileExistsError, FileNotFoundError):
                link.hardlink_to(log)


@contextmanager
def keeping_logs(release, request):
    done = threading.Event()
    linker = threading.Thread(target=link_logs, args=[done])
    linker.start()
    try:
        yield release
    finally:
        done.set()
        linker.join()
        if release.writer:
            release.writer.stop()
        logs = CACHE / "logs" / request.path.stem
        shutil.rmtree(logs, ignore_errors=True)
        shutil.copytree(LINKED_LOGS, logs)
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
