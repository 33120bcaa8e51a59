"""``builtin/otel-access-logging`` sends access logs to an OpenTelemetry collector."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from pyconsul.mesh.envoy.extensions.arguments import check_choice
from pyconsul.mesh.envoy.extensions.base import (
    DIRECTIONS,
    INBOUND,
    Callout,
    Extension,
    Site,
    filter_config,
)
from pyconsul.mesh.envoy.extensions.callouts import GrpcService, RetryPolicy
from pyconsul.mesh.envoy.inputs import Plain
from pyconsul.mesh.envoy.settings import seconds
from pyconsul.types.records import Duration, Record

_LOGGER = (
    "type.googleapis.com/envoy.extensions.access_loggers.open_telemetry.v3."
    "OpenTelemetryAccessLogConfig"
)
_VALUES: dict[type, str] = {
    str: "string_value",
    bool: "bool_value",
    int: "int_value",
    float: "double_value",
}


class Config(Record, frozen=True, kw_only=True):
    """The collector, and the content of a log record."""

    grpc_service: GrpcService = GrpcService()
    log_name: str = ""
    buffer_flush_interval: Duration = 0
    buffer_size_bytes: int = 0
    filter_state_objects_to_log: list[str] | None = None
    body: Any = None
    attributes: dict[str, Any] | None = None
    resource_attributes: dict[str, Any] | None = None
    retry_policy: RetryPolicy | None = None


class OtelAccessLogging(Extension, frozen=True, kw_only=True):
    """The arguments of ``builtin/otel-access-logging``."""

    IS_FILTER = False

    listener_type: str = ""
    config: Config = Config()

    def validate(self) -> None:
        """Validate the collector and the values."""
        config = self.config
        check_choice("ListenerType", self.listener_type, "", *DIRECTIONS)
        config.grpc_service.validate("Config.GrpcService")
        if config.retry_policy:
            config.retry_policy.validate("Config.RetryPolicy")
        values = [
            config.body or "",
            *(config.attributes or {}).values(),
            *(config.resource_attributes or {}).values(),
        ]
        if not all(type(value) in _VALUES for value in values):
            raise ValueError(
                "Config.Body and the values of Attributes and ResourceAttributes must "
                "be strings, numbers or booleans"
            )

    @property
    def directions(self) -> tuple[str, ...]:
        """The direction of the listeners."""
        return (self.listener_type or INBOUND,)

    def callouts(self) -> Iterator[Callout]:
        """Yield the collector."""
        yield self.config.grpc_service.target.callout("local_access_log", is_grpc=True)

    def patch_chain(self, filters: list[Plain], site: Site) -> None:
        """Log the requests of an HTTP chain."""
        if (manager := filter_config(filters, "HttpConnectionManager")) is None:
            return
        config, cluster = self.config, site.cluster(next(self.callouts()))
        common: Plain = {
            "log_name": config.log_name or site.direction,
            "grpc_service": config.grpc_service.message(cluster),
            "transport_api_version": "V3",
            "buffer_size_bytes": config.buffer_size_bytes,
            "filter_state_objects_to_log": config.filter_state_objects_to_log or [],
        }
        if config.buffer_flush_interval:
            common["buffer_flush_interval"] = seconds(config.buffer_flush_interval)
        if config.retry_policy:
            common["grpc_stream_retry_policy"] = config.retry_policy.message
        typed: Plain = {
            "@type": _LOGGER,
            # Envoy 1.37 deprecates this, but earlier versions have no alternative.
            "common_config": common,
            "attributes": _pairs(config.attributes, is_format=True),
            "resource_attributes": _pairs(config.resource_attributes, is_format=False),
        }
        if config.body is not None:
            typed["body"] = _value(config.body, is_format=True)
        log = {"name": "envoy.access_loggers.open_telemetry", "typed_config": typed}
        manager["access_log"] = [*(manager.get("access_log") or ()), log]


def _value(value: object, *, is_format: bool) -> Plain:
    if is_format and not isinstance(value, str):  # Envoy formats only strings.
        value = str(value).lower()
    return {_VALUES[type(value)]: value}


def _pairs(given: dict[str, Any] | None, *, is_format: bool) -> Plain:
    pairs = [
        {"key": key, "value": _value(value, is_format=is_format)}
        for key, value in sorted((given or {}).items())
    ]
    return {"values": pairs}
