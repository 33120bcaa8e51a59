"""An agent with ACLs, and tenants whose permissions a test can change."""

import json
import os
import sys
import uuid
from functools import partial
from pathlib import Path

import polling
from running_agent import RunningAgent

from pyconsul_client.errors import ClientError
from pyconsul_client.oneshot import request
from pyconsul_client.options import resolve

BIN = Path(sys.executable).parent
MANAGEMENT = "5e7d1a52-0c1b-4f6e-9d3a-7b8c2e4f6a10"
ACL = f"""acl {{
  enabled = true
  default_policy = "deny"
  tokens {{ initial_management = "{MANAGEMENT}" agent = "{MANAGEMENT}" }}
}}"""


# In Consul, a policy change does not end a blocking query, which lasts a minute.
until = partial(
    polling.until, seconds=100, ignored=(AssertionError, ClientError, OSError)
)


class Consul(RunningAgent):
    PROGRAM = (os.environ.get("CONSUL_NEW", ""),)

    def __init__(self, folder, *flags):
        quiet = "-hcl=disable_update_check = true ports { grpc_tls = -1 }"
        super().__init__(folder, *flags, quiet, "-log-level=err")


AGENTS = [RunningAgent, Consul] if all(Consul.PROGRAM) else [RunningAgent]


def running(kind, folder):
    """Yield the address of an agent whose default policy is ``deny``."""
    agent = kind(folder, "-dev", f"-hcl={ACL}")
    try:
        yield f"127.0.0.1:{agent.ports['http']}"
    finally:
        agent.stop()


class Tenant:
    """A unique name for keys, nodes and a service, and a token for them."""

    def __init__(self, address, token_file):
        self.address, self.name = address, uuid.uuid4().hex[:8]
        self.token_file = token_file
        until(lambda: self.api("GET", "acl/token/self"))
        self._policy = self.api("PUT", "acl/policy", {"Name": self.name})["ID"]
        self.accessor = ""
        self.rotate()
        self.options = resolve({}, address=address, token_file=str(token_file))

    def api(self, method, path, body=None):
        options = resolve({}, address=self.address, token=MANAGEMENT)
        data = json.dumps(body).encode()
        status, _, reply = request(method, f"/v1/{path}", data, options=options)
        assert status == 200, reply
        return json.loads(reply)

    def rotate(self):
        token = self.api("PUT", "acl/token", {"Policies": [{"ID": self._policy}]})
        self.token_file.write_text(token["SecretID"])
        if self.accessor:
            self.api("DELETE", f"acl/token/{self.accessor}")
        self.accessor = token["AccessorID"]

    def allow(self, part, without=""):
        """Let the token read the items whose names begin with ``part``."""
        name = self.name
        scopes = {"key": f"{name}/{part}", "node": f"{name}-{part}", "service": name}
        rules = "\n".join(
            f'{kind}_prefix "{scope}" {{ policy = "read" }}'
            for kind, scope in scopes.items()
            if kind not in without
        )
        self.grant(rules)

    def grant(self, rules):
        policy = {"Name": self.name, "Rules": rules}
        self.api("PUT", f"acl/policy/{self._policy}", policy)

    def add(self, item):
        self.api("PUT", f"kv/{self.name}/{item}", 1)
        node = {"Node": f"{self.name}-{item}", "Address": "127.0.0.1"}
        self.api("PUT", "catalog/register", node | {"Service": {"Service": self.name}})

    def remove(self, item):
        self.api("DELETE", f"kv/{self.name}/{item}")
        instance = {"Node": f"{self.name}-{item}", "ServiceID": self.name}
        self.api("PUT", "catalog/deregister", instance)
