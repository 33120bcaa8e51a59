"""Methods of features that are off: they say so, on any server, to anyone.

That is what a Consul is like that has no ACLs enabled.
"""

from __future__ import annotations

from typing import Any

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.context import Context
from pyconsul.types.errors import AclDisabledError
from pyconsul.types.messages import Reply
from pyconsul.types.passthrough import ACL_READS, ACL_WRITES


def without_acls(server: Context, args: Any, who: Authorizer) -> Reply:
    """``ACL.*``: raises ``AclDisabledError``."""
    raise AclDisabledError


LOCAL = dict.fromkeys(ACL_READS | ACL_WRITES, without_acls)
