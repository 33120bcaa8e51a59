"""``migrate restore-virtual-ips`` applies the report of a hand-back."""

import json

import pytest

from pyconsul.testing import run_agent

COMMAND = "migrate", "restore-virtual-ips"
SET = "/v1/internal/service-virtual-ip"


def body(service, *addresses):
    return {"Service": service, "ManualVIPs": [*addresses]}


@pytest.fixture
def report(tmp_path):
    saved = body("gone", "10.0.0.1"), body("db", "10.0.0.2"), body("web", "10.0.0.3")
    rows = [f"Set again in Consul: {json.dumps(one)}" for one in saved]
    path = tmp_path / "report"
    path.write_text("\n".join(["Converted raft for Consul.", *rows]))
    return path


def test_lost_addresses_return_and_newer_ones_stay(run, report):
    with run_agent(settings={"connect": {"enabled": True}}) as agent:

        def addresses(name):
            chain = agent.request("GET", f"/v1/discovery-chain/{name}")["Chain"]
            return chain["ManualVirtualIPs"]

        agent.wait_for("/v1/connect/ca/roots", lambda found: found["Roots"])
        for name in "db", "web":
            entry = {"Kind": "service-resolver", "Name": name}
            agent.request("PUT", "/v1/config", entry)
        assert agent.request("PUT", SET, body("web", "10.0.0.4"))["Found"]
        assert run(*COMMAND, f"-http-addr={agent.address}", str(report)) == (
            0,
            "db: 10.0.0.2\nweb: 10.0.0.4\n",
            "Warning: gone is no longer in the service mesh\n",
        )
        assert [addresses("db"), addresses("web")] == [["10.0.0.2"], ["10.0.0.4"]]


def test_each_list_is_cleared_so_that_the_followers_get_it(agent, run, report):
    agent.answer("GET /v1/discovery-chain/gone", {"Chain": {}})
    agent.answer("GET /v1/discovery-chain/db", b"No cluster leader", 500)
    agent.answer(f"PUT {SET}", {"Found": True})
    status, _, error = run(*COMMAND, str(report))
    assert (status, "No cluster leader" in error) == (1, True)
    sent = [json.loads(data) for _, data, _ in agent.asked if data]
    assert sent == [body("gone"), body("gone", "10.0.0.1")]


@pytest.mark.parametrize("text", ["", "Converted", 'Set again in Consul: {"Service'])
def test_another_file_is_an_error(agent, run, report, text):
    report.write_text(text)
    status, _, error = run(*COMMAND, str(report))
    assert (status, "Error reading the report" in error, agent.asked) == (1, True, [])
