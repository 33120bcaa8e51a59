"""Vault expiry and renewal times for ``/status`` and ``/metrics``, without secrets."""

from __future__ import annotations

import time

from msgspec import Struct

from pyconsul_support.runtime.prometheus import Metric


class LeaseStatus(Struct, frozen=True, kw_only=True):
    """The status of a secret or token, with Unix times; ``None`` means never."""

    path: str = ""
    expires_at: float | None = None
    """The expiry time. A leased secret expires no later than the tool's token."""
    next_refresh_at: float | None = None
    """When the secret or token is next renewed, replaced or read again."""
    renewals: int = 0
    error: str = ""
    issued_at: float | None = None
    """When Vault issued the lease or certificate that the output or the child has."""
    problem: str = ""
    """Why what is in use no longer works; ``/health`` then fails."""
    unconfirmed_since: float | None = None
    """When Vault last confirmed the secret, if the last request has not."""
    unconfirmed_reason: str = ""


class VaultStatus(Struct, frozen=True, kw_only=True):
    """The status of a tool's Vault token and of each of its secrets."""

    token: LeaseStatus
    secrets: list[LeaseStatus]

    @property
    def problem(self) -> str:
        """The first problem of a secret or of the token, or ``""``."""
        named = (f"secret {s.path}: {s.problem}" for s in self.secrets if s.problem)
        return next(named, self.token.problem)

    @property
    def doubts(self) -> list[str]:
        """A line for each unconfirmed secret."""
        return [
            f"secret {secret.path}: unconfirmed since "
            f"{time.strftime('%Y-%m-%dT%H:%M:%SZ', time.gmtime(since))}: "
            f"{secret.unconfirmed_reason}"
            for secret in self.secrets
            if (since := secret.unconfirmed_since) is not None
        ]


def vault_metrics(status: VaultStatus) -> list[Metric]:
    """Return gauges for the expiry times, refresh times and failures in ``status``.

    If several requests have the same path, the earliest of their times is reported.
    """
    metrics: list[Metric] = []
    for attribute, name, text in (
        ("expires_at", "expiry", "expires"),
        ("next_refresh_at", "next_refresh", "is next renewed or replaced"),
        ("unconfirmed_since", "unconfirmed_since", "was last confirmed, if in doubt"),
    ):
        if (at := getattr(status.token, attribute)) is not None:
            metric = f"vault_token_{name}_timestamp_seconds"
            metrics.append(Metric(metric, "gauge", f"When the token {text}.", at))
        earliest: dict[str, float] = {}
        for secret in status.secrets:
            if (at := getattr(secret, attribute)) is not None:
                earliest[secret.path] = min(at, earliest.get(secret.path, at))
        metric = f"vault_secret_{name}_timestamp_seconds"
        metrics += [
            Metric(metric, "gauge", f"When the secret {text}.", at, (("path", path),))
            for path, at in earliest.items()
        ]
    failing = sum(1 for secret in status.secrets if secret.error)
    text = "Secrets whose last request failed."
    return [*metrics, Metric("vault_secrets_failing", "gauge", text, failing)]
