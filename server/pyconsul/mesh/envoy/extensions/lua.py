"""``builtin/lua`` runs a Lua script for each HTTP request."""

from __future__ import annotations

from pyconsul.mesh.envoy.extensions.arguments import check_choice
from pyconsul.mesh.envoy.extensions.base import (
    API_GATEWAY,
    DIRECTIONS,
    SIDECAR,
    Extension,
    Site,
    http_filters,
    insert_last,
    require_http,
)
from pyconsul.mesh.envoy.inputs import Plain
from pyconsul.mesh.envoy.listeners import typed_filter

# Envoy forwards a request after an error in the script. The first line has no line
# break, so that errors show the script's own line numbers.
_FAILING_CLOSED = """(function(...) %s
end)()
local on_request = envoy_on_request
if on_request then
  function envoy_on_request(handle)
    local succeeded, problem = pcall(on_request, handle)
    if not succeeded then
      handle:logErr(tostring(problem))
      handle:respond({[":status"] = "500"}, "")
    end
  end
end
local on_response = envoy_on_response
if on_response then
  function envoy_on_response(handle)
    local succeeded, problem = pcall(on_response, handle)
    if not succeeded then
      handle:logErr(tostring(problem))
      handle:body(true):setBytes("")
      local headers, names = handle:headers(), {}
      for name in pairs(headers) do table.insert(names, name) end
      for _, name in ipairs(names) do headers:remove(name) end
      headers:add(":status", "500")
    end
  end
end
"""


class Lua(Extension, frozen=True, kw_only=True):
    """The arguments of ``builtin/lua``."""

    PROXY_TYPES = (SIDECAR, API_GATEWAY)

    script: str = ""
    listener: str = ""

    def validate(self) -> None:
        """Require the script and the direction."""
        if not self.script.strip():
            raise ValueError("Script is required")
        check_choice("Listener", self.listener, *DIRECTIONS)

    @property
    def directions(self) -> tuple[str, ...]:
        """The direction of the listeners."""
        return (self.listener,)

    @property
    def needs_http(self) -> bool:
        """Always true, because Envoy has no Lua filter for TCP."""
        return True

    def patch_chain(self, filters: list[Plain], site: Site) -> None:
        """Add the script to an HTTP chain."""
        if (listed := http_filters(filters)) is None:
            if self.proxy_type != API_GATEWAY:
                require_http(site)
            return
        script = _FAILING_CLOSED % self.script if site.is_required else self.script
        source = {"inline_string": script}
        name, message = "envoy.filters.http.lua", "http.lua.v3.Lua"
        insert_last(listed, typed_filter(name, message, default_source_code=source))
