"""Upgrade from the previous release, and run the tools in applications' pods."""

import json

from typed_docs import blocks, script

from .bed import PREVIOUS, ROOT
from .release import steps, until

CHECKOUT = PREVIOUS


def test_an_upgrade_replaces_all_pods_and_keeps_the_data(release):
    def images():
        return {
            x["spec"]["containers"][0]["image"] for x in release.get("pods")["items"]
        }

    before = images()
    release.use_chart(ROOT)
    # The node has no client agent while that pod is replaced.
    with release.procedure("Upgrade", outage_s=30):
        release.run(*steps("Upgrade"))
    assert not before & images()


def test_the_tools_pass_changes_to_applications(release):
    def page():
        return release.kubectl("exec web -c app -- curl -s 127.0.0.1:8080 || true")

    with release.procedure("Run the tools"):
        release.operate(*script(blocks("docs/how-to/tools/kubernetes.md")))
        until(lambda: "greeting: hello" in page())
        until(lambda: "hello" in release.kubectl("logs worker"))
        release.request("kv/app/greeting", b"welcome")
        service = {"Name": "db", "Address": "10.244.9.9", "Port": 5432}
        release.request("agent/service/register", json.dumps(service))
        until(lambda: "greeting: welcome" in page() and "10.244.9.9:5432" in page())
        until(lambda: "welcome" in release.kubectl("logs worker"))
    # A tool that ignored SIGTERM would need the whole grace period of 30 s.
    release.kubectl("delete pod web worker --timeout=20s")
