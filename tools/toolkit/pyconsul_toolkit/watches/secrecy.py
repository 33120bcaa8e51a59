"""The secret parts of a watch definition, for the agent and ``pyconsul watch``."""

from __future__ import annotations

from pyconsul_support.secrecy import Declared, Secrecy

from .spec import PARAMETERS

WATCH_SECRECY: dict[str, Declared] = {
    **dict.fromkeys(PARAMETERS, Secrecy.PUBLIC),
    **dict.fromkeys(
        ("type", "datacenter", "service_id", "handler_type"), Secrecy.PUBLIC
    ),
    "token": Secrecy.SECRET,
    "args": Secrecy.COMMAND,
    "handler": Secrecy.COMMAND,
    "http_handler_config": {
        **dict.fromkeys(("method", "timeout", "tls_skip_verify"), Secrecy.PUBLIC),
        "path": Secrecy.WEBHOOK,
        "header": Secrecy.SECRET,
    },
}
