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
    """Propose the switch if the servers need it to agree."""
    others = server.older_servers.behind.values()
    rules = server.state.session_check_rules
    if rules.metadata is None or rules.metadata.find(KEY):
        return
    has_earlier = any(one.feature_flags.get("nf", LEVEL) < LEVEL for one in others)
    if rules.is_consul_log:
        # An earlier release learns the rules only from the log, after its upgrade. A
        # log without system metadata must stay readable for Consul 1.7 and 1.8.
        is_needed = has_earlier and bool(rules.metadata.rows)
    else:
        is_needed = not has_earlier and any(
            one.is_consul and one.build >= CONSUL_SINCE for one in others
        )
    if is_needed:
        proposal = server.log.propose(_FOLLOW_CONSUL)
        log_failure(proposal, _log.warning, "failed to set the session check rules")
