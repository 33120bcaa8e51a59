"""``?merge-central-config``: merge config entries into the proxies of a query result.

The token needs no permission for the config entries. As with ``agent/service/ID``, a
caller that can read a proxy can see the proxy's effective configuration.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from pyconsul.acl.authorizer import ALLOW_ALL
from pyconsul.endpoints.connect.service_config import resolve
from pyconsul.endpoints.context import Context
from pyconsul.mesh.proxy_settings import configured, service_config_request
from pyconsul.state.memdb.watch import Read
from pyconsul.types.mesh import ServiceConfig
from pyconsul.types.messages import Row
from pyconsul.types.records import NodeService


class CentralConfig:
    """Merges ``proxy-defaults`` and ``service-defaults`` into the proxies of a query.

    It also updates ``read``, so that a blocking query wakes when those entries change.
    """

    def __init__(self, server: Context, read: Read) -> None:
        self._server = server
        self._read = read
        self._resolved: dict[bytes, ServiceConfig] = {}

    def merged(self, service: NodeService) -> NodeService:
        """Return a proxy or gateway with the defaults from config entries merged in.

        Any other service is returned unchanged.
        """
        config = self.settings(service)
        return service if config is None else configured(service, config)

    def settings(self, service: NodeService) -> ServiceConfig | None:
        """Return the settings that config entries give to a proxy or gateway.

        Return ``None`` for any other service, and for an imported one.
        """
        request = None if service.peer_name else service_config_request(service)
        if request is None:
            return None
        # The instances of one service usually send equal requests.
        key = msgspec.msgpack.encode(request)
        if key not in self._resolved:
            config = resolve(self._server, request, ALLOW_ALL)
            self._resolved[key] = self._read.depend_on(config)
        return self._resolved[key]


def merge_instances(server: Context, read: Read) -> Iterator[Row]:
    """Return an iterator of service instances with config entry defaults merged in.

    ``read`` is the query result that holds the instances. Each instance is merged only
    when the iterator reaches it. The config entries are read immediately, because they
    affect the query result's index.
    """
    rows: list[Row] = read.value
    settings = CentralConfig(server, read).settings
    return map(
        _merged_row, rows, [settings(row.record.service) for row in rows], strict=False
    )


def _merged_row(row: Row, config: ServiceConfig | None) -> Row:
    if config is None:
        return row
    return Row(replace(row.record, service=configured(row.record.service, config)))
