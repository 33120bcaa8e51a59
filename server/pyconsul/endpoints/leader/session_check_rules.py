"""Switch a cluster to Consul's rules for session checks when a Consul server joins."""

from __future__ import annotations

import logging

from pyconsul.endpoints.context import Context
from pyconsul.lib.futures import log_failure
from pyconsul.state.commands import SYSTEM_METADATA, encode_plain
from pyconsul.state.rules.session_checks import CONSUL_SINCE, KEY, LEVEL

_FOLLOW_CONSUL = encode_plain(
    SYSTEM_METADATA, {"Entry": {"Key": KEY, "Value": "consul"}, "Op": "upsert"}
)
_log = logging.getLogger("server")


def follow_consul_if_needed(server: Context) -> None:
    """Propose the switch, unless an earlier pyconsul server would then disagree."""
    others = server.older_servers.behind.values()
    if (
        not server.state.session_check_rules.follows_consul
        and any(one.is_consul and one.build >= CONSUL_SINCE for one in others)
        and all(one.feature_flags.get("nf", LEVEL) >= LEVEL for one in others)
    ):
        proposal = server.log.propose(_FOLLOW_CONSUL)
        log_failure(proposal, _log.warning, "failed to set the session check rules")
