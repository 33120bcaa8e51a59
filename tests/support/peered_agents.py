"""Helpers that peer ``RunningAgent`` processes."""

import signal

from polling import eventually
from running_agent import free_port


def peering_port():
    return f"-hcl=ports {{ grpc_tls = {free_port()} }}"


def post(agent, path, body):
    status, result = agent.request("POST", path, body)
    assert status == 200, result
    return result


def wait_for_state(agent, name, state):
    return agent.eventually(f"/v1/peering/{name}", lambda seen: seen["State"] == state)


def establish(east, west):
    """Make ``east`` accept a peering from ``west``."""
    for agent in (east, west):
        agent.eventually("/v1/status/leader", bool)
        eventually(
            lambda agent=agent: agent.request("GET", "/v1/connect/ca/roots")[0] == 200
        )
        agent.eventually("/v1/connect/ca/roots", lambda seen: seen["Roots"])
    body = {"PeerName": "west"}
    eventually(lambda: east.request("POST", "/v1/peering/token", body)[0] == 200)
    body = post(east, "/v1/peering/token", body) | {"PeerName": "east"}
    # Consul's servers get their certificates a moment after the CA is ready.
    eventually(lambda: west.request("POST", "/v1/peering/establish", body)[0] == 200)
    wait_for_state(east, "west", "ACTIVE")
    wait_for_state(west, "east", "ACTIVE")


def register(agent, status, name="web", **fields):
    check = {"CheckID": name, "Name": name, "ServiceID": name, "Status": status}
    service = {"Service": name, "Port": 80, **fields}
    body = {"Node": "host", "Address": "127.0.0.9", "Service": service, "Check": check}
    agent.put("/v1/catalog/register", body)


def export(agent, peer, name="web"):
    services = [{"Name": name, "Consumers": [{"Peer": peer}]}]
    entry = {"Kind": "exported-services", "Name": "default", "Services": services}
    agent.put("/v1/config", entry)


def wait_for_import(agent, peer, *statuses, path="service/web"):
    # Consul imports an instance first, and its checks in a second write.
    def status(row):
        return row["Checks"][0]["Status"] if row["Checks"] else None

    return agent.eventually(
        f"/v1/health/{path}?peer={peer}",
        lambda seen: tuple(map(status, seen)) == statuses,
    )


def check_copy_and_successor(east, west, copy, archive):
    """Restore the dialer ``west`` into ``copy``, which connects once it has hung."""
    establish(east, west)
    register(west, "critical")
    export(west, "east")
    assert west.run("snapshot", "save", archive).returncode == 0
    register(west, "passing")
    wait_for_import(east, "west", "passing")
    assert copy.run("snapshot", "restore", archive).returncode == 0
    eventually(lambda: "rejected a second stream" in east.log.read_text())
    [row] = east.get("/v1/health/service/web?peer=west")
    assert row["Checks"][0]["Status"] == "passing"
    west.process.send_signal(signal.SIGSTOP)  # Its connection stays open.
    try:
        wait_for_import(east, "west", "critical")
    finally:
        west.stop(signal.SIGKILL)
