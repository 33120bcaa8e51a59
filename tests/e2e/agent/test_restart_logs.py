"""The audit log, the log files and the errors of a restart in place."""

import json
import os

import polling
import pytest
from restart_site import Site, finish

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    try:
        yield site
    finally:
        site.cluster.close()
        print(site.client.tail(4000))


def audit(path, **more):
    return {"audit": {"enabled": True, "sink": {"a": {"path": str(path), **more}}}}


def test_an_enforced_sink_on_standard_error_gets_each_event(site):
    errors = site.folder / "errors"
    redirect = f"os.dup2(os.open('{errors}', os.O_WRONLY | os.O_CREAT), 2)"
    site.install("1.0.0", redirect)
    site.configure("audit", audit("/dev/stderr", delivery_guarantee="enforced"))
    site.start()
    site.extend_the_ttl()
    site.install("1.0.1")
    command, statuses = site.command("restart"), []
    while command.poll() is None:
        statuses.append(site.client.request("PUT", "/v1/kv/audited", b"1", 60)[0])
    assert finish(command)[0] == 0
    assert set(statuses) == {200}

    def count(stage):
        *lines, _ = errors.read_text().split("\n")
        events = [json.loads(line) for line in lines if "kv/audited" in line]
        return sum(event["payload"]["stage"] == stage for event in events)

    assert count("OperationStart") == len(statuses)
    # A response does not wait for its second event.
    polling.until(lambda: count("OperationComplete") == len(statuses), "the last event")


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_a_best_effort_sink_that_cannot_write_does_not_block(site):
    site.configure("audit", audit("/dev/full"))
    site.start()
    site.extend_the_ttl()
    site.await_log("Cannot write the audit log")
    site.configure("audit", audit(site.folder / "audit.json"))
    status, output = site.restart()
    assert status == 0, output
    assert "Audit events were lost" in site.client.output()
    site.client.put("/v1/kv/audited", b"1")
    (path,) = site.folder.glob("audit-*.json")
    polling.until(lambda: "kv/audited" in path.read_text())


def test_a_timeout_quotes_the_last_error_of_the_new_program(site):
    # The running agent has a shorter timeout, and the new one finds no server.
    patch = "from pyconsul.agent.restart import restarter\nrestarter.PREPARE_S = 8"
    site.install("1.0.0", patch)
    site.start()
    site.extend_the_ttl()
    intro = {"enabled": True, "intro_token": "a", "server_addresses": ["127.0.0.1:1"]}
    tls = {"internal_rpc": {"verify_outgoing": True}}
    site.configure("new", {"auto_config": intro, "tls": tls})

    def last_error():  # A busy machine can need longer to load the program.
        status, output = site.restart()
        assert (status, "was not ready after 8s" in output) == (1, True), output
        return output.partition("its last error: ")[2]

    assert "127.0.0.1:1" in polling.until(last_error, seconds=120)
