"""A cluster with the service mesh's CA, and requests to that CA."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import idle_time
import polling
from endpoints_fakes import Cluster

from pyconsul.endpoints.context import ConnectOptions
from pyconsul.http.app import HttpApp
from pyconsul.http.errors import error_response
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import build_routes
from pyconsul.http.routing import Response
from pyconsul.mesh.certificates import make_root
from pyconsul.mesh.settings import Settings
from pyconsul.types.errors import ConsulError

CLUSTER = "11111111-2222-3333-4444-555555555555"
ON = ConnectOptions(enabled=True, ca_config={"cluster_id": CLUSTER})


def run(main: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run in real time: keys are made in a thread."""
    idle_time.run(main())


async def ask(cluster: Cluster, line: str, body: Any = None) -> tuple[int, Any]:
    """Return status and body of a request, JSON where it is."""
    method, _, path = line.partition(" ")
    options = HttpOptions(node_name="n1", datacenter="dc1")
    app = HttpApp(cluster.server, build_routes(options), options)
    request = app.open(method, f"/v1/connect/ca/{path}".encode(), {}, "127.0.0.1")
    request.body = b"" if body is None else json.dumps(body).encode()
    request.body_length = len(request.body)
    answer = app.handle(request)
    try:
        response = answer if isinstance(answer, Response) else await answer
    except ConsulError as error:
        response = error_response(error)
    text = bytes(response.body).decode()
    try:
        return response.status, json.loads(text)
    except ValueError:
        return response.status, text


def own_root(**settings: Any) -> dict[str, Any]:
    """Return a configuration with a root that was made elsewhere."""
    made = make_root(f"{CLUSTER}.consul", Settings(), 4660, time.time_ns())
    given = {"PrivateKey": made.private_key, "RootCert": made.certificate}
    return {"Provider": "consul", "Config": given | settings}


eventually = partial(polling.until_async, seconds=30)
