"""The requests and the ACL policy of the manual's section on Spring Cloud Consul.

The requests follow the features that Spring's documentation describes. No Spring
application runs here.
"""

import base64
import json
from concurrent.futures import ThreadPoolExecutor
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from pyconsul.testing import run_agent


def test_registration_discovery_and_configuration():
    with run_agent(token="root") as agent, ThreadPoolExecutor() as pool:
        rules = 'key_prefix "config/" { policy = "read" }'
        agent.request("PUT", "/v1/acl/policy", {"Name": "config", "Rules": rules})
        links = {
            "Policies": [{"Name": "config"}],
            "ServiceIdentities": [{"ServiceName": "shop"}],
        }
        secret = agent.request("PUT", "/v1/acl/token", links)["SecretID"]

        def send(method, path, body=None):
            url = f"{agent.url}/v1/{path}{'&' if '?' in path else '?'}token={secret}"
            data = json.dumps(body).encode() if body else None
            with urlopen(Request(url, data, method=method), timeout=30) as response:
                value = json.loads(response.read() or "null")
                return value, response.headers["X-Consul-Index"]

        service = {"ID": "shop-8080", "Name": "shop", "Meta": {"secure": "false"}}
        probe = {"HTTP": "http://127.0.0.1:1/actuator/health", "Interval": "10s"}
        send("PUT", "agent/service/register", service | {"Check": probe})
        agent.wait_for("/v1/health/checks/shop")
        assert send("GET", "health/service/shop?passing")[0] == []

        send("PUT", "agent/service/register", service | {"Check": {"TTL": "30s"}})
        send("PUT", "agent/check/pass/service:shop-8080")
        agent.wait_for("/v1/health/service/shop?passing")
        [found], _ = send("GET", "health/service/shop?passing")
        assert found["Service"]["Meta"] == {"secure": "false"}

        with pytest.raises(HTTPError, match="404") as missing:
            send("GET", "kv/config/shop,dev/?recurse")
        index = missing.value.headers["X-Consul-Index"]
        missing.value.close()
        path = f"kv/config/shop,dev/?recurse&wait=20s&index={index}"
        watch = pool.submit(send, "GET", path)
        agent.request("PUT", "/v1/kv/config/shop,dev/limit", b"10")
        assert base64.b64decode(watch.result()[0][0]["Value"]) == b"10"

        names, index = send("GET", "catalog/services")
        assert "shop" in names
        watch = pool.submit(send, "GET", f"catalog/services?wait=20s&index={index}")
        send("PUT", "agent/service/deregister/shop-8080")
        assert "shop" not in watch.result()[0]
