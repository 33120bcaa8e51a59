"""The ``telemetry`` section of the configuration."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from pyconsul.agent.metrics.registry import INTERVAL_S, Filter
from pyconsul.types.durations import SECOND


class CertificateSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings for monitoring the expiry of certificates."""

    enabled: bool = True
    critical_threshold_days: int = 7
    warning_threshold_days: int = 30
    info_threshold_days: int = 90
    exclude_auto_renewable: bool = False

    @property
    def thresholds(self) -> dict[str, int]:
        """The days of each severity, from the most severe."""
        return {
            "critical": self.critical_threshold_days,
            "warning": self.warning_threshold_days,
            "info": self.info_threshold_days,
        }


class TelemetrySettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings for naming and filtering metrics and for sending them to sinks.

    Sink addresses have the form ``host:port``.
    """

    prefix: str = msgspec.field(name="metrics_prefix", default="consul")
    disable_hostname: bool = False
    filter_default: bool = True
    prefix_filter: tuple[str, ...] = ()
    statsd_address: str = ""
    statsite_address: str = ""
    dogstatsd_address: str = msgspec.field(name="dogstatsd_addr", default="")
    dogstatsd_tags: tuple[str, ...] = ()
    host_metrics: bool = msgspec.field(name="enable_host_metrics", default=False)
    certificate: CertificateSettings = CertificateSettings()
    retention_intervals: int = 0
    """How many intervals a series without updates stays in the Prometheus output.

    With 0, the Prometheus output is disabled.
    """

    @property
    def names_host(self) -> bool:
        """Whether gauge names include the host name.

        They do if a metrics sink or Prometheus is configured, unless
        ``disable_hostname`` is set.
        """
        return not self.disable_hostname and bool(
            self.statsd_address
            or self.statsite_address
            or self.dogstatsd_address
            or self.retention_intervals
        )

    def name_filter(self) -> tuple[Filter, list[str]]:
        """Build the metric name filter from ``prefix_filter``.

        Return the filter and an error message for each invalid rule.
        """
        allowed: list[str] = []
        blocked: list[str] = []
        problems: list[str] = []
        for rule in self.prefix_filter:
            if not rule:
                problems.append("Cannot have empty filter rule in prefix_filter")
            elif rule[0] == "+":
                allowed.append(rule[1:])
            elif rule[0] == "-":
                blocked.append(rule[1:])
            else:
                problems.append(
                    f"Filter rule must begin with either '+' or '-': \"{rule}\""
                )
        return Filter(allowed, blocked, self.filter_default), problems


def telemetry_settings(raw: Mapping[str, Any], retention: int) -> TelemetrySettings:
    """Build the telemetry settings from ``raw``, the agent's merged configuration.

    ``retention`` is the Prometheus retention time in nanoseconds.
    """
    settings = msgspec.convert(raw.get("telemetry") or {}, TelemetrySettings)
    intervals = -(-retention // (INTERVAL_S * SECOND))
    return msgspec.structs.replace(settings, retention_intervals=intervals)
