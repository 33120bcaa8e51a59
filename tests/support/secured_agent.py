"""A default-deny agent, and the policy that each tool's tests run with."""

from __future__ import annotations

import os
import uuid
from pathlib import Path

from manual_policies import for_any_name, policy
from running_agent import RunningAgent

MANAGEMENT = "7a1c5e02-93d4-4b6f-8e27-5c0f1d9b3a64"
ACL = (
    '-hcl=acl { enabled = true default_policy = "deny" '
    f'tokens {{ initial_management = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}'
)
TOOL_PAGES = {
    "envconsul": "docs/how-to/tools/envconsul.md",
    "rollout": "docs/how-to/tools/rollouts.md",
    "template": "docs/how-to/tools/template.md",
    "watch": "docs/how-to/use/watches.md",
}
"""The page of the tool that each directory of ``tests/e2e`` tests."""


def tool_rules(tool: str, *permissions: str) -> str:
    """Return a tool's printed policy, with permissions such as ``session:write``."""
    rules = [for_any_name(policy(TOOL_PAGES[tool]))]
    for permission in permissions:
        resource, access = permission.split(":")
        if resource in ("acl", "keyring", "mesh", "operator", "peering"):
            rules.append(f'{resource} = "{access}"')
        else:
            rules.append(f'{resource}_prefix "" {{ policy = "{access}" }}')
    return "\n".join(rules)


def inherited() -> dict[str, str]:
    """Return the variables that a tool gets from the test's environment."""
    names = ("PATH", "CONSUL_HTTP_TOKEN")
    return {name: os.environ[name] for name in names if name in os.environ}


class SecuredAgent(RunningAgent):
    """The test's own requests and commands use the management token."""

    management_token = MANAGEMENT

    def __init__(self, folder: Path, *flags: str, node: str = "n1") -> None:
        self._tokens: dict[str, str] = {}
        super().__init__(folder, ACL, *flags, node=node)

    def _finish_start(self) -> None:
        """Also create the tokens that a ``-dev`` agent has lost."""
        super()._finish_start()
        self.eventually(f"/v1/acl/token/self?token={MANAGEMENT}", bool)
        for secret, rules in self._tokens.items():
            if not self._accepts(secret):
                self._create(secret, rules)

    def new_token(self, rules: str, secret: str = "") -> str:
        """Return the secret of a new token that has only these rules."""
        secret = secret or str(uuid.uuid4())
        self._tokens[secret] = rules
        self._create(secret, rules)
        return secret

    def _accepts(self, secret: str) -> bool:
        return self.request("GET", f"/v1/acl/token/self?token={secret}")[0] == 200

    def _create(self, secret: str, rules: str) -> None:
        name = uuid.uuid4().hex
        self.put("/v1/acl/policy", {"Name": name, "Rules": rules})
        self.put("/v1/acl/token", {"SecretID": secret, "Policies": [{"Name": name}]})
