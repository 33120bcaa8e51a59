"""Expiry and renewal times for ``/status`` and ``/metrics``; never a secret."""

from __future__ import annotations

from msgspec import Struct

from ..tool.prometheus import Metric


class LeaseStatus(Struct, frozen=True, kw_only=True):
    """The timers of a secret or token, as Unix times; ``None`` means never."""

    path: str = ""
    expires_at: float | None = None
    """For a leased secret, the earlier of the lease's and the token's expiry."""
    next_refresh_at: float | None = None
    """When it is next renewed, replaced or read."""
    renewals: int = 0
    error: str = ""


class VaultStatus(Struct, frozen=True, kw_only=True):
    """The token and the secrets of a tool."""

    token: LeaseStatus
    secrets: list[LeaseStatus]


def vault_metrics(status: VaultStatus, prefix: str = "") -> list[Metric]:
    """Return the metrics; of several requests for one path the earliest time counts."""
    metrics: list[Metric] = []
    for attribute, name, text in (
        ("expires_at", "expiry", "expires"),
        ("next_refresh_at", "next_refresh", "is next renewed or replaced"),
    ):
        if (at := getattr(status.token, attribute)) is not None:
            metric = f"{prefix}vault_token_{name}_timestamp_seconds"
            metrics.append(Metric(metric, "gauge", f"When the token {text}.", at))
        earliest: dict[str, float] = {}
        for secret in status.secrets:
            if (at := getattr(secret, attribute)) is not None:
                earliest[secret.path] = min(at, earliest.get(secret.path, at))
        metric = f"{prefix}vault_secret_{name}_timestamp_seconds"
        metrics += [
            Metric(metric, "gauge", f"When the secret {text}.", at, (("path", path),))
            for path, at in earliest.items()
        ]
    failing = sum(1 for secret in status.secrets if secret.error)
    text = "Secrets whose last request failed."
    return [*metrics, Metric(f"{prefix}vault_secrets_failing", "gauge", text, failing)]
