"""Encode alerts for a webhook, a command or Alertmanager, and deliver them."""

from __future__ import annotations

import hashlib
import html
import math
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from urllib.parse import urlsplit

import anyio
import msgspec

from pyconsul_client.commandline import WrongUsageError
from pyconsul_client.errors import ClientError
from pyconsul_support.system.terminal import printable
from pyconsul_support.system.text_file import read_text
from pyconsul_toolkit.watches.change_filter import Invocation
from pyconsul_toolkit.watches.handlers import CommandHandler, Handler
from pyconsul_toolkit.watches.http_handler import RequestHandler
from pyconsul_toolkit.watches.plans import HttpHandler

from .core import KINDS, RESOLVED, Alert
from .outbox import Outbox

COMMAND_TIMEOUT_S = 30.0
ALERTMANAGER_REPEAT_S = 60.0
"""Alertmanager forgets its alerts when it restarts, so its clients repeat them."""
ALERTMANAGER_EXPIRY = timedelta(hours=1)
"""Long enough that alerts do not look resolved while no sender can be elected."""
_ALERTMANAGER_PATH = "/api/v2/alerts"


class Receiver:
    """A command or webhook, which gets each message as one JSON object."""

    repeat = math.inf
    """The seconds after which unchanged alerts are sent again."""

    def __init__(self, name: str, identity: str, handler: Handler) -> None:
        self.name = name
        """The name for logs, which omits the secrets in URLs and arguments."""
        self.id = hashlib.sha256(identity.encode(errors="replace")).hexdigest()[:8]
        """Names the KV key that records what the receiver has got."""
        self.handler = handler
        self._lock = anyio.Lock()
        self.outboxes: list[Outbox] = []
        self.error = ""
        """Why the last delivery failed, or ``""``."""
        self.messages = self.failures = self.save_failures = 0
        self.sent_at = 0.0

    @property
    def unsent(self) -> int:
        """The number of alerts that are waiting for delivery."""
        return sum(outbox.unsent for outbox in self.outboxes)

    async def send(self, alerts: Sequence[Alert], labels: Mapping[str, str]) -> str:
        """Deliver one message; return why that failed, or ``""``."""
        text = msgspec.json.encode(self._body(alerts, labels)).decode()
        async with self._lock:
            result = await self.handler.call(Invocation(index=0, text=text))
        # The HTTP handler starts with the URL, whose path is the secret of a webhook.
        is_http = isinstance(self.handler, RequestHandler)
        return result.reason.split(": ", 1)[-1] if is_http else result.reason

    def _body(self, alerts: Sequence[Alert], labels: Mapping[str, str]) -> object:
        place = f"{labels['datacenter']}: " if "datacenter" in labels else ""
        # Slack shows "text", in which <...> would be a link or a mention.
        lines = (html.escape(printable(place + a.summary), quote=False) for a in alerts)
        return {"text": "\n".join(lines), "labels": labels, "alerts": alerts}


class Alertmanager(Receiver):
    """Prometheus Alertmanager, which identifies an alert by its labels."""

    repeat = ALERTMANAGER_REPEAT_S

    def _body(self, alerts: Sequence[Alert], labels: Mapping[str, str]) -> object:
        now = datetime.now(UTC)
        body: list[object] = []
        for alert in alerts:
            # The severity is a label, so a new status ends the alert of the old one.
            ends = {alert.previous_status: now, alert.status: now + ALERTMANAGER_EXPIRY}
            # Alertmanager would take endsAt as the start, and rejects a later start.
            since = datetime.fromtimestamp(alert.since, UTC) if alert.since else now
            kind = KINDS[alert.kind]
            lines = (f"{c.node} {c.check_id}: {c.output}" for c in alert.checks)
            annotations = {"summary": alert.summary, "description": "\n".join(lines)}
            body += [
                {
                    "labels": {
                        **labels,
                        "alertname": kind.alertname,
                        kind.label: alert.name,
                        "severity": severity,
                    },
                    "annotations": annotations,
                    "startsAt": min(since, now),
                    "endsAt": ends_at,
                }
                for severity, ends_at in ends.items()
                if severity not in ("", RESOLVED)
            ]
        return body


def command(argv: Sequence[str]) -> Receiver:
    """Return the receiver that runs ``argv`` without a shell."""
    handler = CommandHandler(tuple(argv), COMMAND_TIMEOUT_S)
    return Receiver(f"command {argv[0]}", argv[0], handler)


def http(flag: str, value: str) -> Receiver:
    """Return the receiver of a ``-webhook`` or ``-alertmanager`` URL or ``@FILE``.

    Raises WrongUsageError, which does not show the URL, because it can be a secret.
    """
    try:
        url = read_text(value[1:]).strip() if value.startswith("@") else value
    except ClientError as error:
        raise WrongUsageError(f"-{flag}: {error}") from error
    try:
        parts = urlsplit(url)
        is_valid = (
            parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
        )
    except ValueError:
        is_valid = parts = None
    if parts is None or not is_valid or not url.isprintable():
        raise WrongUsageError(f"-{flag} needs an http:// or https:// URL, or @FILE")
    # The password is not part of the identity, whose hash is stored in the KV store.
    host = parts.netloc.rpartition("@")[2]
    name, identity = f"{flag} {host}", f"{flag} {host}{parts.path}"
    if flag == "webhook":
        handler = RequestHandler(HttpHandler(path=url), strict_redirects=True)
        return Receiver(name, identity, handler)
    path = parts.path.rstrip("/").removesuffix(_ALERTMANAGER_PATH) + _ALERTMANAGER_PATH
    options = HttpHandler(path=parts._replace(path=path).geturl())
    return Alertmanager(name, identity, RequestHandler(options, strict_redirects=True))
