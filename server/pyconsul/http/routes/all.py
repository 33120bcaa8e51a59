"""Registration of the HTTP API's routes."""

from __future__ import annotations

from pyconsul.http.app import index_routes
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes import (
    acl,
    acl_auth_methods,
    acl_disabled,
    acl_legacy,
    advice,
    areas,
    catalog,
    config_entries,
    connect_ca,
    coordinate,
    discovery_chain,
    health,
    intentions,
    internal_mesh,
    keyring,
    kv,
    kv_history,
    operator,
    overrides,
    peering,
    session,
    status,
    txn,
)
from pyconsul.http.routes import prepared_query as query
from pyconsul.http.routes.agent.api import AgentApi
from pyconsul.http.routes.ui import data as ui_data
from pyconsul.http.routes.ui import files as ui_files
from pyconsul.http.routes.ui import timeline as ui_timeline
from pyconsul.http.routes.ui import topology
from pyconsul.http.routing import Routes


def build_routes(
    options: HttpOptions, *, ui_path: str = "", ui_folder: str = ""
) -> Routes:
    """Build the HTTP route table, except for the routes that the local agent serves.

    ``add_agent_routes`` adds those routes. ``ui_path`` is the URL prefix of the web UI,
    and ``ui_folder`` is the directory of a custom UI, if there is one.
    """
    routes = Routes()
    index_routes(routes, ui_path)
    kv.add_routes(routes, max_value=options.kv_max_value_size)
    kv_history.add_routes(routes)
    largest = max(options.txn_max_req_len, options.kv_max_value_size)
    txn.add_routes(routes, max_body=largest)
    session.add_routes(routes)
    catalog.add_routes(routes)
    config_entries.add_routes(routes)
    connect_ca.add_routes(routes)
    discovery_chain.add_routes(routes)
    health.add_routes(routes)
    overrides.add_routes(routes)
    intentions.add_routes(routes)
    status.add_routes(routes)
    coordinate.add_routes(routes, disabled=options.disable_coordinates)
    operator.add_routes(routes)
    areas.add_routes(routes)
    advice.add_routes(routes)
    peering.add_routes(routes)
    keyring.add_routes(routes)
    query.add_routes(routes)
    ui_data.add_routes(routes)
    ui_timeline.add_routes(routes)
    internal_mesh.add_routes(routes)
    topology.add_routes(routes)
    if ui_path and ui_folder:
        ui_files.add_routes(routes, ui_path, ui_folder)
    for module in (
        (acl, acl_auth_methods, acl_legacy) if options.acl_enabled else (acl_disabled,)
    ):
        module.add_routes(routes)
    return routes


def add_agent_routes(routes: Routes, agent: AgentApi) -> None:
    """Add the routes that the local agent serves."""
    from pyconsul.http.routes.agent import authorize as agent_authorize
    from pyconsul.http.routes.agent import checks as agent_checks
    from pyconsul.http.routes.agent import diagnostics as agent_diagnostics
    from pyconsul.http.routes.agent import events as agent_events
    from pyconsul.http.routes.agent import info as agent_info
    from pyconsul.http.routes.agent import leaf_certs as agent_leaves
    from pyconsul.http.routes.agent import services as agent_services

    agent_services.add_routes(routes, agent)
    agent_checks.add_routes(routes, agent)
    agent_info.add_routes(routes, agent)
    agent_diagnostics.add_routes(routes, agent)
    agent_events.add_routes(routes, agent)
    agent_leaves.add_routes(routes, agent)
    agent_authorize.add_routes(routes, agent)
