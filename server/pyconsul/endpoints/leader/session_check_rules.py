"""Select the rules for session checks with which the cluster's servers agree."""

from __future__ import annotations

import logging

from pyconsul.endpoints.context import Context
from pyconsul.endpoints.leader.gossip_pools import Pool, server_of
from pyconsul.endpoints.leader.intention_format import has_legacy_server
from pyconsul.lib.futures import log_failure
from pyconsul.serf.member import Status
from pyconsul.state import identity
from pyconsul.state.rules.session_checks import CONSUL, CONSUL_SINCE, KEY, LEVEL, OWN

_log = logging.getLogger("server")


def select_session_rules(server: Context, pool: Pool) -> None:
    """Propose other rules if the servers need them to agree."""
    wanted = _wanted(server)
    if not wanted or has_legacy_server(pool, server.options.datacenter):
        return
    if wanted == CONSUL or _knows_all_peers(server, pool):
        _log.info("selecting the rules for session checks: rules=%s", wanted)
        proposal = server.log.propose(identity.set_command(KEY, wanted))
        log_failure(proposal, _log.warning, "failed to set the session check rules")


def _wanted(server: Context) -> str:
    """Return the rules that the log must select, or ``""`` if it needs no command."""
    rules, others = server.state.session_check_rules, server.older_servers.behind
    has_earlier = any(
        one.feature_flags.get("nf", LEVEL) < LEVEL for one in others.values()
    )
    if any(one.is_consul and one.build >= CONSUL_SINCE for one in others.values()):
        if not has_earlier:
            return "" if rules.follows_consul else CONSUL
        # An earlier release learns the rules only from the log, after its upgrade.
        return CONSUL if rules.follows_consul and not rules.selected else ""
    is_needed = server.older_servers.has_consul and not has_earlier
    return OWN if rules.follows_consul and not is_needed else ""


def _knows_all_peers(server: Context, pool: Pool) -> bool:
    """Return whether gossip has reported the program of each other Raft peer."""
    options = server.options
    found = (server_of(member, options.datacenter) for member in pool.servers())
    known = {one.id for one in found if one and one.status is not Status.LEFT}
    known.add(options.node_id)
    return all(peer.id in known for peer in server.log.configuration.servers)
