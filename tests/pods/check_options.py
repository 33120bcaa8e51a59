"""Enable the login and the backups in a running cluster."""

from .release import CLIENTS, SERVERS, steps, until


def has_only_its_own_token(release):
    [pod] = release.get(f"pods {CLIENTS}")["items"]
    tokens = release.request("acl/tokens?authmethod=pyconsul-client")
    nodes = [token["NodeIdentities"][0]["NodeName"] for token in tokens]
    return nodes == [pod["metadata"]["name"]]


def test_client_agents_log_in_and_out_while_servers_restart(release):
    with release.procedure("Enable client.login", outage_s=60):
        api = "API_SERVER=https://kubernetes.default.svc"
        release.operate(api, *steps("One token per client agent"))
        release.kubectl("rollout status statefulset/pyconsul-server")
    assert has_only_its_own_token(release)
    with release.procedure("Replace a server and the client agent", outage_s=45):
        release.kubectl("delete pod pyconsul-server-0")
        release.kubectl(f"delete pod {CLIENTS}")
    assert has_only_its_own_token(release)


def test_snapshot_agents_survive_their_servers_and_leave_the_catalog(release):
    def instances(query=""):
        entries = release.request(f"health/service/consul-snapshot{query}")
        return {entry["Service"]["ID"] for entry in entries}

    def archives(number):
        return release.kubectl(f"exec pyconsul-snapshot-{number} -- ls /consul/backups")

    release.operate(*steps("Backups"))
    until(lambda: len(instances("?passing")) == 2)
    until(lambda: ".snap.enc" in archives(0) + archives(1))
    before = instances()
    # One agent keeps running. The other can neither deregister nor register at first.
    with release.procedure("Replace the servers and a snapshot agent", outage_s=60):
        release.delete_pods(SERVERS)
        release.kubectl("delete pod pyconsul-snapshot-1")
        until(lambda: len(instances() & before) == 1, 240)
        until(lambda: len(instances("?passing")) == len(instances()) == 2)
