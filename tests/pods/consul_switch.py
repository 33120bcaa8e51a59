"""The tests that the parts with one server and with three have in common."""

import json
import re
from contextlib import contextmanager

from typed_docs import blocks, script

from . import consul_images as images
from .consul_release import BY_CONSUL, BY_KUBERNETES, values
from .release import until

PAGE = "docs/how-to/operate/consul-helm-chart.md"
# A Consul follower fails the lookups of its dataplanes for the last 5 s of its leave.
# Each dataplane then needs a few seconds to find another server.
LEAVING_CONSUL_S = 20
SERVER_PODS = "pods -l component=server"
# The key appears after the script's check, and just before the first server stops.
LATE_KEY = """
kubectl() {
  [[ $* != *"delete pod consul-server"* ]] || curl -fsk -X PUT -H @- \
    "https://$ADDRESS/v1/kv/expires?ttl=1h" <<<"X-Consul-Token: $TOKEN"
  command kubectl "$@"
}
export -f kubectl
"""
# The script is killed when it calls kubectl with the text in KILL_AT.
KILLED = """
kubectl() {
  [[ $* != *"$KILL_AT"* ]] || { kill -KILL $$ && exit 1; }
  command kubectl "$@"
}
export -f kubectl
"""
# The script is killed just after its first conversion.
KILLED_AFTER_CONVERSION = """
kubectl() {
  command kubectl "$@" || return
  [[ $* != *"migrate hand-back"* ]] || { kill -KILL $$ && exit 1; }
}
export -f kubectl
"""
# The switch is killed after its second server.
KILLED_AT_PARTITION_1 = """
sleep() { [ $count != 1 ] || kill -KILL $$; command sleep "$@"; }
"""
# A pod below the partition would get Consul's image again.
NO_PARTITION_2 = """
helm() { [[ $* != *updatePartition=2* ]] && command helm "$@"; }
"""
# The client pod must be ready before the guide restarts it.
READY_CLIENT = """
kubectl() {
  [[ $* != "rollout restart daemonset"* ]] || command kubectl wait -n consul pods \
    -l component=client --for=condition=Ready --timeout=0 || return
  command kubectl "$@"
}
"""
# A server's pod cannot be scheduled, and the StatefulSet is then corrected.
STUCK = """
select_nodes() {
  local patch="spec: {template: {spec: {nodeSelector: $1}}}"
  kubectl patch -n consul statefulset consul-server -p "$patch"
  sleep 2
}
select_nodes '{missing: label}'
kubectl delete -n consul pod consul-server-0
select_nodes null
kubectl get -n consul pod consul-server-0 -o yaml | grep Unschedulable
contrib/consul-k8s/migrate.sh cancel
"""


def steps(section):
    return "".join(script([*blocks(PAGE, "Prepare"), *blocks(PAGE, section)]))


@contextmanager
def replacing_servers(release, name, program, **limits):
    """A single server is down while it restarts. Three pause only for an election."""
    release.replace_caller()
    limits.setdefault("outage_s", 90 if release.servers == 1 else 20)
    with release.procedure(name, program, **limits) as figures:
        yield figures
    assert figures.failed_share[BY_KUBERNETES] <= 0.02


def switch(release, *, is_interrupted=False):
    commands = steps("Switch")
    with replacing_servers(release, "Switch", "pyconsul") as figures:
        if is_interrupted:
            release.run(KILLED_AT_PARTITION_1 + commands, fails=True)
            strategy = release.get("statefulset consul-server")["spec"][
                "updateStrategy"
            ]
            assert strategy["rollingUpdate"]["partition"] == 1
            commands = NO_PARTITION_2 + commands
        assert "Every agent of dc1 runs pyconsul" in release.run(commands)
    if release.servers > 1:
        assert figures.longest_failure_s[BY_CONSUL] <= LEAVING_CONSUL_S


def assert_is_as_helm_made_it(release):
    spec = release.get("statefulset consul-server")["spec"]
    assert spec["updateStrategy"]["type"] == "RollingUpdate"
    for pod in [spec["template"], *release.get(SERVER_PODS)["items"]]:
        assert "hand-back" not in [x["name"] for x in pod["spec"]["initContainers"]]


def server_ids(release):
    return {pod["metadata"]["uid"] for pod in release.get(SERVER_PODS)["items"]}


def register_proxy(release, service):
    proxy = {"Kind": "connect-proxy", "Service": f"{service}-proxy", "Port": 1}
    proxy["Proxy"] = {"DestinationServiceName": service}
    node = {"Node": "outside", "Address": "10.244.9.9", "Service": proxy}
    release.request("catalog/register", json.dumps(node))


def set_manual_ip(release, service, address):
    manual = {"Service": service, "ManualVIPs": [address]}
    assert release.request("internal/service-virtual-ip", json.dumps(manual))["Found"]


def assert_has_manual_ip(release, service, address):
    for pod in release.get(SERVER_PODS)["items"]:
        path, server = f"discovery-chain/{service}?stale", pod["status"]["podIP"]
        chain = release.request(path, address=server)["Chain"]
        assert chain["ManualVirtualIPs"] == [address]


def test_consul_changes_between_two_of_its_own_tags(consul_release, request):
    release = consul_release
    release.install(values(images.CONSUL_AGAIN, request.module.SERVERS))
    *commands, _status = steps("Switch").splitlines()
    tags = f"PYCONSUL_IMAGE={images.CONSUL} CONSUL_IMAGE={images.CONSUL_AGAIN}"
    with replacing_servers(release, "Consul's own upgrade", "consul"):
        release.run("\n".join([tags, *commands]))


def test_the_check_passes_and_changes_nothing(consul_release):
    release, before = consul_release, server_ids(consul_release)
    with release.procedure("Check", "consul", outage_s=5):
        report = release.run(steps("Check the release"))
    assert report.count("The server will import") == release.servers
    assert "the servers are limited to 100m of CPU" in report
    assert server_ids(release) == before


def test_a_new_image_switches_the_release(consul_release):
    switch(consul_release, is_interrupted=consul_release.servers == 3)


def test_data_that_consul_would_lose_stops_no_server(consul_release):
    release, before = consul_release, server_ids(consul_release)
    release.request("kv/expires?ttl=1h", b"x")
    with release.procedure("Refuse at the status", "pyconsul", outage_s=5):
        assert "Consul would lose" in release.run(steps("Go back"), fails=True)
    assert server_ids(release) == before
    assert_is_as_helm_made_it(release)
    release.request("kv/expires", b"x", method="DELETE")


def test_a_wrong_image_or_release_stops_no_server(consul_release):
    release, before = consul_release, server_ids(consul_release)
    for variable, message in {
        "CONSUL_IMAGE=localhost/misspelled:1": "localhost/misspelled:1",
        "CONSUL_IMAGE=$PYCONSUL_IMAGE": "not an image of Consul",
        "RELEASE=other": "Cannot find the servers of the release other",
    }.items():
        command = f"{variable} timeout 90 contrib/consul-k8s/migrate.sh hand-back"
        assert message in release.run(command, fails=True)
    assert server_ids(release) == before
    assert_is_as_helm_made_it(release)


def test_pyconsul_serves_again_after_a_refused_hand_back(consul_release):
    release = consul_release
    release.environment |= {"ADDRESS": release.address, "TOKEN": release.token}
    with replacing_servers(release, "Refuse at the volume", "pyconsul") as figures:
        report = release.run(LATE_KEY + steps("Go back"), fails=True)
        assert "pyconsul starts there again" in report, report
        until(release.is_healthy, 180)
        assert release.request("kv/expires")
        assert "Replacing consul-server-0" in release.run(STUCK)
        release.run(steps("Cancel a hand-back"))
    assert release.servers == 1 or figures.failed_share[BY_CONSUL] <= 0.02
    assert_is_as_helm_made_it(release)
    release.request("kv/expires", b"x", method="DELETE")


def test_the_hand_back_returns_to_consul(consul_release):
    release = consul_release
    # The injector does not know these addresses, so only the script can restore them.
    for service, address in {"db": "10.244.9.10", "cache": "10.244.9.20"}.items():
        register_proxy(release, service)
        set_manual_ip(release, service, address)
    with replacing_servers(release, "Go back", "consul"):
        # The first new pod is still paused, and then all servers are converted.
        for text in ("migrate hand-back", "restore-virtual-ips"):
            release.environment["KILL_AT"] = text
            assert "Killed" in release.run(KILLED + steps("Go back"), fails=True)
        set_manual_ip(release, "cache", "10.244.9.21")
        assert "The hand-back is complete" in release.run(steps("Go back"))
    assert_is_as_helm_made_it(release)
    assert_has_manual_ip(release, "db", "10.244.9.10")
    assert_has_manual_ip(release, "cache", "10.244.9.21")


def test_the_hand_back_repairs_a_plain_rollback(consul_release):
    release, pod = consul_release, f"consul-server-{consul_release.servers - 1}"
    revision = release.run("helm status consul -n consul | sed -n 's/^REVISION: //p'")
    switch(release)
    register_proxy(release, "db")
    set_manual_ip(release, "db", "10.244.9.11")
    limits = {"outage_s": 180} if release.servers == 1 else {}
    with replacing_servers(release, "Repair", "consul", may_exit=[pod], **limits):
        release.run(f"helm rollback consul -n consul {revision}")
        until(lambda: "invalid database" in release.kubectl(f"logs {pod} || true"))
        repair = steps("Repair a rollback")
        assert "Killed" in release.run(KILLED_AFTER_CONVERSION + repair, fails=True)
        report = release.run(READY_CLIENT + repair if release.servers > 1 else repair)
        print(*re.findall("Replacing the client pods.*", report), sep="\n")
        assert "The hand-back is complete" in report
    assert_is_as_helm_made_it(release)
    assert_has_manual_ip(release, "db", "10.244.9.11")
