"""Lookups that exist only in Go templates or behave differently there."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from pyconsul_template.ctmpl.values import NodeNotFound, Strings
from pyconsul_template.data.extra_lookups import AllLookups
from pyconsul_template.data.nomad_records import go_items
from pyconsul_template.data.pending import PENDING
from pyconsul_template.data.vault_records import go_secret


class GoLookups(AllLookups):
    """The lookup functions of a Go template."""

    _convert_secret = staticmethod(go_secret)
    _convert_items = staticmethod(go_items)

    def go_secrets(self, path: str) -> Any:
        """Return the names of the secrets below a path."""
        found = self.secrets(path)
        return found if found is PENDING else Strings(found)

    def go_ls(self, prefix: str) -> Any:
        """Return the KV pairs with no slash after the prefix, as consul-template
        does.
        """
        return self.ls(prefix, raw=True)

    def go_safe_ls(self, prefix: str) -> Any:
        """Like ``go_ls``, but block rendering until at least one pair exists."""
        return self.ls(prefix, raw=True, safe=True)

    def go_tree(self, prefix: str) -> Any:
        """Return all KV pairs whose key starts with the prefix, as consul-template
        does.
        """
        return self.tree(prefix, raw=True)

    def go_safe_tree(self, prefix: str) -> Any:
        """Like ``go_tree``, but block rendering until at least one pair exists."""
        return self.tree(prefix, raw=True, safe=True)

    def go_node(self, name: str = "", dc: str = "") -> Any:
        """Return a node with its services; an unknown node gives an empty, truthy
        record.
        """
        found = self.node(name, dc=dc.removeprefix("@"))
        return NodeNotFound() if found is None else found

    def go_datacenters(self, ignore_unreachable: bool = False) -> Any:
        """Return the datacenters' names."""
        found = self.datacenters(ignore_unreachable)
        return found if found is PENDING else Strings(found)

    def go_ca_leaf(self, service: str) -> Any:
        """Return a service's leaf certificate, with its validity fields as times."""
        leaf = self.ca_leaf(service)
        if leaf is PENDING or not leaf:
            return leaf
        fields = [name for name in ("ValidAfter", "ValidBefore") if name in leaf]
        return leaf | {name: datetime.fromisoformat(leaf[name]) for name in fields}

    def go_env(self, name: str, default: str = "") -> str:
        """Return an environment variable, or ``default`` if it is unset.

        An unset ``CONSUL_*`` connection variable gives the tool's own setting instead.
        """
        return self.env(name, self.tool_environment.get(name, default))

    def go_services(self, where: str = "") -> Any:
        """Return the catalog's services, sorted by name."""
        return self.services(where)
