"""The ``secrets`` and ``nomad`` sections of the ``-data`` file."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from pyconsul_template.data.nomad_lookups import NomadQuery
from pyconsul_toolkit.vault.records import Request, Secret


def secret_result(secrets: Mapping[str, Any], request: Request) -> Secret | None:
    """Return the response to a Vault request; ``secrets`` has each path's ``Data``."""
    data = secrets.get(request.path)
    if request.operation == "list":
        prefix = f"{request.path}/"
        below = (p.removeprefix(prefix) for p in secrets if p.startswith(prefix))
        data = {"keys": sorted({"".join(path.partition("/")[:2]) for path in below})}
    return None if data is None else Secret(data=msgspec.Raw(msgspec.json.encode(data)))


class _NomadInstance(msgspec.Struct, forbid_unknown_fields=True):
    id: str = ""
    node: str = ""
    address: str = ""
    port: int = 0
    tags: list[str] = []
    datacenter: str = "dc1"
    job_id: str = ""
    alloc_id: str = ""


class NomadData(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Nomad's variables and services, which are the same in every namespace."""

    variables: dict[str, dict[str, str]] = {}
    services: dict[str, list[_NomadInstance]] = {}

    def result(self, query: NomadQuery) -> Any:
        """Return the JSON that Nomad would send."""
        kind, _, name = query.endpoint.removeprefix("/v1/").partition("/")
        params = dict(query.params)
        if kind == "var":
            return self._variable(name) if name in self.variables else None
        if kind == "vars":
            prefix = params.get("prefix", "")
            return [self._variable(p) for p in self.variables if p.startswith(prefix)]
        if kind == "services":
            services = [
                {"ServiceName": name, "Tags": [*{t for i in group for t in i.tags}]}
                for name, group in self.services.items()
            ]
            return [{"Services": services}]
        count = int(params.get("choose", "0").partition("|")[0]) or None
        return [
            {
                "ID": instance.id or f"{name}-{number}",
                "ServiceName": name,
                "NodeID": instance.node,
                "Address": instance.address,
                "Port": instance.port,
                "Datacenter": instance.datacenter,
                "Tags": instance.tags,
                "JobID": instance.job_id,
                "AllocID": instance.alloc_id,
            }
            for number, instance in enumerate(self.services.get(name, [])[:count], 1)
        ]

    def _variable(self, path: str) -> dict[str, Any]:
        items = self.variables[path]
        zeros = ("CreateIndex", "ModifyIndex", "CreateTime", "ModifyTime")
        fields = {"Namespace": "default", "Path": path, "Items": items}
        return {**fields, **dict.fromkeys(zeros, 0)}
