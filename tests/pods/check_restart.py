"""Replace the pods in every way that keeps their volumes."""

import pytest

from .release import SERVERS, steps


def test_a_rolling_restart_fails_no_write(release):
    before = release.pod_ids(SERVERS)
    with release.procedure("Restart the servers"):
        release.run(*steps("Restart the servers"))
    assert not before & release.pod_ids()


@pytest.mark.parametrize("selector", ["--all", SERVERS], ids=["all", "servers"])
def test_writes_resume_soon_after_the_pods_are_deleted(release, selector):
    with release.procedure(f"Delete pods {selector}", outage_s=30):
        release.delete_pods(selector)


def test_a_reinstallation_keeps_the_data(release):
    with release.procedure("Reinstall", outage_s=120):
        release.run(*steps("Reinstall"))
        release.connect()
