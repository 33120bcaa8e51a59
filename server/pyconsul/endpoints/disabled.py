"""Handlers for unsupported ACL methods, which fail for any caller on any server.

They return the same error as a Consul server with ACLs disabled.
"""

from __future__ import annotations

from typing import Any

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.context import Context
from pyconsul.types.errors import AclDisabledError
from pyconsul.types.messages import Reply


def without_acls(server: Context, args: Any, authz: Authorizer) -> Reply:
    """Reject an ACL method by raising ``AclDisabledError``."""
    raise AclDisabledError


HANDLERS = dict.fromkeys(("ACL.Bootstrap", "ACL.GetPolicy"), without_acls)
