"""``pyconsul health``: instances and the worst of their checks."""

from __future__ import annotations

from typing import Any


def check(status: str, output: str = "", id: str = "c") -> dict[str, str]:
    return {"CheckID": id, "Name": id, "Status": status, "Output": output}


def instance(name: str, *checks: dict[str, str], port: int = 0) -> dict[str, Any]:
    service = {"Service": name, "ID": f"{name}-1", "Port": port, "Address": ""}
    return {
        "Node": {"Node": "n1", "Address": "::1"},
        "Service": service,
        "Checks": checks,
    }


def test_the_worst_check_counts_and_says_why(agent: Any, run: Any) -> None:
    long = f"no route {'x' * 100}\nto host"
    down = check("critical", long, id="http")
    drained = check("critical", "disk", id="_node_maintenance")
    agent.answer("GET /v1/catalog/services", {"web": [], "db": [], "old": []})
    agent.answer("GET /v1/health/service/db", [instance("db", check("passing"))])
    checks = (check("warning", "slow\n"), down, check("passing", "fine"))
    agent.answer("GET /v1/health/service/web", [instance("web", *checks, port=80)])
    agent.answer("GET /v1/health/service/old", [instance("old", down, drained)])
    status, out, _ = run("health")
    shown = f"http: {long}"[:77] + "..."
    assert (status, [line.split(None, 5) for line in out.splitlines()]) == (
        0,
        [
            ["Service", "ID", "Node", "Address", "Status", "Reason"],
            ["db", "db-1", "n1", "::1", "passing"],
            [
                "old",
                "old-1",
                "n1",
                "::1",
                "maintenance",
                f"{shown}; _node_maintenance: disk",
            ],
            ["web", "web-1", "n1", "[::1]:80", "critical", f"c: slow; {shown}"],
        ],
    )


def test_a_service_that_no_agent_is_asked_for_hides_no_other(
    agent: Any, run: Any
) -> None:
    agent.answer("GET /v1/catalog/services", {"odd\n": [], "web": []})
    agent.answer("GET /v1/health/service/odd%0A", status=400)
    agent.answer("GET /v1/health/service/web", [instance("web")])
    status, out, err = run("health")
    assert (status, out.split()[6]) == (0, "web")
    assert err == "Skipped a service whose name is not valid in a URL: 'odd\\n'\n"


def test_flags_select_at_the_agent(agent: Any, run: Any) -> None:
    target = "/v1/health/service/web?near=n2&passing&tag=a&tag=b"
    agent.answer(f"GET {target}", [])
    words = ("-near=n2", "-passing", "-tag=a", "-tag=b")
    assert run("health", *words, "web") == (2, "", "Found no instances of web.\n")


def test_a_name_without_instances_is_told_beside_those_with_some(
    agent: Any, run: Any
) -> None:
    agent.answer("GET /v1/health/service/web", [instance("web")])
    agent.answer("GET /v1/health/service/wbe", [])
    for form in ("pretty", "json"):
        status, out, err = run("health", f"-format={form}", "web", "wbe")
        assert (status, err) == (0, "Found no instances of wbe.\n")
        assert "web-1" in out
