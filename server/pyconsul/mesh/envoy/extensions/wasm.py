"""``builtin/wasm`` runs a WebAssembly plugin for each request or connection."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from pyconsul.mesh.envoy.extensions.arguments import check_choice
from pyconsul.mesh.envoy.extensions.base import (
    DIRECTIONS,
    Callout,
    Extension,
    Site,
    http_filters,
    insert_last,
    require_http,
)
from pyconsul.mesh.envoy.extensions.callouts import RetryPolicy, Service
from pyconsul.mesh.envoy.inputs import Plain
from pyconsul.mesh.envoy.listeners import is_http, typed_filter
from pyconsul.mesh.envoy.settings import seconds
from pyconsul.types.durations import SECOND
from pyconsul.types.records import Duration, Record
from pyconsul.types.wire_fields import wire_name

_SHA256 = re.compile(r"[0-9a-fA-F]{64}")
_URL = re.compile(r"https?://[^\s/]+\S*")
_CODE = "PluginConfig.VmConfig.Code"


class Local(Record, frozen=True, kw_only=True):
    """A module on the proxy's host."""

    filename: str = ""


class HttpURI(Record, frozen=True, kw_only=True):
    """The mesh service and the URL from which Envoy downloads a module."""

    service: Service = Service()
    uri: str = wire_name("URI", "")
    timeout: Duration = 0


class Remote(Record, frozen=True, kw_only=True):
    """A module that Envoy downloads."""

    http_uri: HttpURI = wire_name("HttpURI", HttpURI())
    sha256: str = wire_name("SHA256", "")
    retry_policy: RetryPolicy = RetryPolicy()


class Code(Record, frozen=True, kw_only=True):
    """Where the module is."""

    local: Local = Local()
    remote: Remote = Remote()


class EnvironmentVariables(Record, frozen=True, kw_only=True):
    """The environment of the virtual machine."""

    host_env_keys: list[str] | None = None
    key_values: dict[str, str] | None = None


class VmConfig(Record, frozen=True, kw_only=True):
    """The virtual machine that runs the module."""

    vm_id: str = wire_name("VmID", "")
    runtime: str = ""
    code: Code = Code()
    configuration: str = ""
    environment_variables: EnvironmentVariables = EnvironmentVariables()


class Capabilities(Record, frozen=True, kw_only=True):
    """The host functions that the module can call; by default, all."""

    allowed_capabilities: dict[str, Any] | None = None


class PluginConfig(Record, frozen=True, kw_only=True):
    """The plugin."""

    name: str = ""
    root_id: str = wire_name("RootID", "")
    vm_config: VmConfig = VmConfig()
    configuration: str = ""
    capability_restriction_configuration: Capabilities = Capabilities()


class Wasm(Extension, frozen=True, kw_only=True):
    """The arguments of ``builtin/wasm``."""

    protocol: str = ""
    listener_type: str = ""
    plugin_config: PluginConfig = PluginConfig()

    def validate(self) -> None:
        """Validate the listeners and the source of the module."""
        machine = self.plugin_config.vm_config
        check_choice("Protocol", self.protocol, "http", "tcp")
        check_choice("ListenerType", self.listener_type, *DIRECTIONS)
        runtimes = ("", "v8", "wamr", "wavm", "wasmtime")
        check_choice("PluginConfig.VmConfig.Runtime", machine.runtime, *runtimes)
        remote = machine.code.remote
        if bool(machine.code.local.filename) == (remote != Remote()):
            raise ValueError(f"{_CODE} needs either Local.Filename or Remote")
        if machine.code.local.filename:
            return
        remote.http_uri.service.validate(f"{_CODE}.Remote.HttpURI.Service")
        remote.retry_policy.validate(f"{_CODE}.Remote.RetryPolicy")
        if not _URL.fullmatch(remote.http_uri.uri):
            raise ValueError(f"{_CODE}.Remote.HttpURI.URI must be an HTTP URL")
        if not _SHA256.fullmatch(remote.sha256):
            raise ValueError(f"{_CODE}.Remote.SHA256 must be 64 hexadecimal digits")

    @property
    def directions(self) -> tuple[str, ...]:
        """The direction of the listeners."""
        return (self.listener_type,)

    def selects(self, protocol: str) -> bool:
        """Return whether a service's protocol is that of the plugin."""
        return is_http(protocol) == is_http(self.protocol)

    def callouts(self) -> Iterator[Callout]:
        """Yield the service that has the module, if it is remote."""
        if service := self.plugin_config.vm_config.code.remote.http_uri.service.name:
            yield Callout(service, is_grpc=False)

    def patch_chain(self, filters: list[Plain], site: Site) -> None:
        """Add the HTTP filter or the network filter."""
        layer = "network"
        if is_http(self.protocol):
            if (listed := http_filters(filters)) is None:
                require_http(site)
                return
            layer, filters = "http", listed
        name, message = f"envoy.filters.{layer}.wasm", f"{layer}.wasm.v3.Wasm"
        insert_last(filters, typed_filter(name, message, config=self._plugin(site)))

    def _plugin(self, site: Site) -> Plain:
        plugin, machine = self.plugin_config, self.plugin_config.vm_config
        variables = machine.environment_variables
        allowed = plugin.capability_restriction_configuration.allowed_capabilities
        capabilities: Plain = {name: {} for name in allowed or ()}
        return {
            "name": plugin.name,
            "root_id": plugin.root_id,
            "vm_config": {
                "vm_id": machine.vm_id,
                "runtime": f"envoy.wasm.runtime.{machine.runtime or 'v8'}",
                "code": self._code(site),
                "configuration": _text(machine.configuration),
                "environment_variables": {
                    "host_env_keys": variables.host_env_keys or [],
                    "key_values": variables.key_values or {},
                },
            },
            "configuration": _text(plugin.configuration),
            "capability_restriction_config": {"allowed_capabilities": capabilities},
            "failure_policy": "FAIL_CLOSED" if site.is_required else "FAIL_OPEN",
        }

    def _code(self, site: Site) -> Plain:
        code = self.plugin_config.vm_config.code
        if code.local.filename:
            return {"local": {"filename": code.local.filename}}
        source = {
            "uri": code.remote.http_uri.uri,
            "cluster": site.cluster(next(self.callouts())),
            "timeout": seconds(code.remote.http_uri.timeout or SECOND),
        }
        remote = {
            "http_uri": source,
            "sha256": code.remote.sha256.lower(),
            "retry_policy": code.remote.retry_policy.message,
        }
        return {"remote": remote}


def _text(value: str) -> Plain:
    return {"@type": "type.googleapis.com/google.protobuf.StringValue", "value": value}
