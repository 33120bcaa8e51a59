"""Clients such as Salt parse a response without a content type as JSON."""

import httpx

from pyconsul.testing import run_agent


def test_an_empty_response_is_plain_text():
    with run_agent() as agent, httpx.Client(trust_env=False, timeout=60) as http:
        for path, body in (
            ("service/register", {"Name": "web"}),
            ("check/register", {"Name": "c", "TTL": "1m"}),
            ("maintenance?enable=false", None),
            ("service/deregister/web", None),
        ):
            response = http.put(f"{agent.url}/v1/agent/{path}", json=body)
            assert (response.status_code, response.content) == (200, b"")
            assert response.headers["Content-Type"] == "text/plain; charset=utf-8"
