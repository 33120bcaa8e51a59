"""The HTTP routes and RPC methods, with the permissions that they declare."""

from __future__ import annotations

from permission_cases_http import HTTP_CASES
from permission_cases_rpc import RPC_CASES

from pyconsul.calls.methods import METHODS
from pyconsul.net.rpc.codec.methods import METHODS as CODECS
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest


class Rpc:
    cases = RPC_CASES
    checked_separately = (
        "ACL.BootstrapTokens",
        "Internal.HistoryCopy",
        "Internal.HistoryCopyConfirm",
    )

    def __init__(self, seeded):
        self.seeded = seeded
        self.table = {name: method.permission for name, method in METHODS.items()}

    def entry(self, request):
        return request

    def send(self, method, body, token):
        if METHODS[method].args is ConfigEntryRequest:
            fields = body["Entry"]
            entry = ConfigEntry(kind=fields["Kind"], name=fields["Name"], fields=fields)
            args = ConfigEntryRequest(op=body["Op"], entry=entry, token=token)
            body = CODECS[method].args_to_plain(args)
        return self.seeded.rpc(method, body or {}, token)


class Http:
    cases = HTTP_CASES
    checked_separately = ("PUT /v1/acl/bootstrap",)

    def __init__(self, seeded):
        self.seeded = seeded
        self.table = route_permissions(seeded.routes)
        self._patterns = {route: pattern for pattern, route in seeded.routes.items()}

    def entry(self, request):
        method, path = split(request, "/v1/")
        route, _ = self.seeded.routes.find(path.partition("?")[0])
        return f"{method} {self._patterns[route]}"

    def send(self, request, body, token):
        return self.seeded.http(*split(request, "/v1/"), body, token)


def split(request, base):
    method, path = request.split()
    return method, path if path.startswith("/") else base + path


def route_permissions(routes):
    return {
        f"{method} {pattern}": route.permissions.get(method)
        for pattern, route in routes.items()
        for method in route.handlers
    }
