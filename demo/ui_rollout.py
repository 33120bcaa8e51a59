"""Sample KV history and a halted rollout for the web UI demo."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from ui_data import Api

from pyconsul.testing import Agent

ENVCONSUL = Path(sys.executable).with_name("envconsul")
LOCK = "rollouts/mailer"
HOSTS = ("batch-ams-a-01", "batch-ams-b-02", "batch-ams-c-03")
WAIT_S = 90.0
SETTINGS = "config/prod/checkout/settings.json"
_PORT = "config/prod/mailer/SMTP_PORT"
_MAILER = '[ "$SMTP_PORT" = 587 ] && exec sleep 604800'
"""An application that cannot start with another port."""


def edit_keys(operator: Api, pipeline: Api) -> None:
    """Keep a history of ``config/``, and change a key with two different tokens."""
    operator.put("kv-history/prefix/config/", b"")
    settings: dict[str, Any] = {
        "database": {"host": "postgres.service.consul", "pool": 20, "timeout": "2s"},
        "retries": 3,
    }
    for api, change in (
        (pipeline, {}),
        (pipeline, {"retries": 5, "payment_methods": ["card", "ideal"]}),
        (operator, {"database": settings["database"] | {"pool": 80}}),
    ):
        settings |= change
        api.put(f"kv/{SETTINGS}", f"{json.dumps(settings, indent=2)}\n".encode())
    pipeline.put(f"kv/{_PORT}", b"587")


def halt_rollout(stack: ExitStack, agent: Agent, pipeline: Api) -> None:
    """Run envconsul for each host until ``stack`` closes, and roll out a bad value."""
    # The shell might be configured for a real cluster; the demo has its own.
    env = {k: v for k, v in os.environ.items() if not k.startswith("CONSUL_")}
    for host in HOSTS:
        flags = [f"-rollout-lock={LOCK}", f"-rollout-host={host}"]
        process = subprocess.Popen(
            [ENVCONSUL, "-prefix=config/prod/mailer", *flags, "sh", "-c", _MAILER],
            env=env | agent.environ,
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        stack.enter_context(process)
        stack.callback(process.terminate)
    page = "/ui/amsterdam/rollouts"
    agent.wait_for(page, lambda html: "3 of 3 hosts" in html, WAIT_S)
    pipeline.put(f"kv/{_PORT}", b"5870")
    agent.wait_for(page, lambda html: "Failed" in html, WAIT_S)
