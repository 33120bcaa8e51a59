"""Find the stored ACL policies that repeat an attribute, for ``pyconsul doctor``.

The policy list has no rules, so the command would otherwise send one request for each
policy.
"""

from __future__ import annotations

import asyncio

from pyconsul.acl.rules import has_conflict
from pyconsul.calls.watch import await_call
from pyconsul.lib.timeslice import await_sliced
from pyconsul.types.acl import ACLPolicy, ACLPolicyBatchGetRequest, ACLPolicyListStub
from pyconsul.types.messages import Caller, DCSpecificRequest

_BATCH = 32


class ConflictingPolicies:
    """Finds those policies, and parses each version of a policy only once."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, int], bool] = {}
        """The results for the latest policy list, by ID and modify index."""

    async def names(self, caller: Caller, token: str) -> list[str]:
        """Return the sorted names of the policies; the token needs ``acl:read``."""
        listing = DCSpecificRequest(token=token)
        reply = await await_call(caller, "ACL.PolicyList", listing)
        stubs: list[ACLPolicyListStub] = reply.value or []
        names = {(stub.id, stub.modify_index): stub.name for stub in stubs}
        known = self._known = {k: v for k, v in self._known.items() if k in names}
        unread = [key for key in names if key not in known]
        for at in range(0, len(unread), _BATCH):
            keys = {key[0]: key for key in unread[at : at + _BATCH]}
            batch = ACLPolicyBatchGetRequest(token=token, policy_ids=[*keys])
            reply = await await_call(caller, "ACL.PolicyBatchRead", batch)
            policies: list[ACLPolicy] = reply.value or []
            for policy in policies:
                known[keys[policy.id]] = await await_sliced(has_conflict(policy.rules))
            await asyncio.sleep(0)  # A server's own calls do not yield.
        return sorted(name for key, name in names.items() if known.get(key))
