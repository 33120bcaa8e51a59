import shutil

import pytest

from .bed import CACHE, ROOT
from .release import Release


@pytest.fixture(scope="module")
def release(request):
    """Install the chart of the module's ``CHECKOUT``, and keep the logs at the end."""
    release = Release()
    try:
        if not getattr(request.module, "INSTALLS_ITSELF", False):
            release.install(getattr(request.module, "CHECKOUT", ROOT))
        yield release
    finally:
        if release.writer:
            release.writer.stop()
        logs = CACHE / "logs" / request.path.stem
        shutil.rmtree(logs, ignore_errors=True)
        shutil.copytree("/var/log/pods", logs)
        (logs / "events").write_text(release.kubectl("get pods,events -o wide"))
        print(f"\nThe pods' logs are in {logs}.")
