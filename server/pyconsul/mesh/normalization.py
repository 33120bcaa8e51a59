"""Normalization of incoming HTTP requests, as set in the ``mesh`` config entry.

An L7 intention matches the path as the proxy sees it. Without normalization, a caller
can evade a deny rule for ``/admin`` with ``//admin`` or ``/%2fadmin`` if the
application treats those as the same path.
"""

from __future__ import annotations

from pyconsul.entry_kinds.mesh import (
    REJECT,
    SAFE_SLASH_ACTIONS,
    SLASH_ACTIONS,
    UNDERSCORE_ACTIONS,
    Mesh,
    RequestNormalization,
)
from pyconsul.entry_kinds.service_intentions import ServiceIntentions
from pyconsul.types.wire_fields import Plain


def connection_manager_fields(mesh: Mesh, *, outbound: bool = False) -> Plain:
    """Return the request normalization fields for an HTTP connection manager.

    Envoy normalizes nothing by default, and its bootstrap can come from any program.
    Gateways follow the same rules as sidecars. Otherwise, a sidecar could turn a path
    that a gateway's route matched into one that the route does not publish.

    An ``outbound`` listener serves the local application, whose requests can go to
    other clusters. It only resolves dot segments, so that its routes match.
    """
    rules = mesh.normalization or RequestNormalization()
    fields: Plain = {"normalize_path": not rules.insecure_disable_path_normalization}
    if outbound:
        return fields
    if rules.merge_slashes:
        fields["merge_slashes"] = True
    if action := _known(rules.slash_action, SLASH_ACTIONS):
        fields["path_with_escaped_slashes_action"] = action
    if action := _known(rules.underscore_action, UNDERSCORE_ACTIONS):
        fields["common_http_protocol_options"] = {
            "headers_with_underscores_action": action
        }
    return fields


def _known(action: str, actions: tuple[str, ...]) -> str:
    # A restored entry can have an unknown action, which must not allow the request.
    return action if not action or action in actions else REJECT


def evasion_warning(intentions: ServiceIntentions, mesh: Mesh) -> str | None:
    """Return a warning if a crafted path can bypass an L7 deny rule, or ``None``."""
    rules = mesh.normalization or RequestNormalization()
    if (
        rules.merge_slashes
        and rules.slash_action in SAFE_SLASH_ACTIONS
        and not rules.insecure_disable_path_normalization
    ):
        return None
    for source in intentions.sources or ():
        for permission in source.permissions or ():
            http = permission.http
            path = http and (http.path_exact or http.path_prefix or http.path_regex)
            if permission.action == "deny" and path:
                return (
                    f'callers of "{intentions.name}" can evade the intention that '
                    f'denies the path "{path}" with "//" or "%2F"; in the mesh config '
                    "entry, set HTTP.Incoming.RequestNormalization to MergeSlashes = "
                    'true and PathWithEscapedSlashesAction = "UNESCAPE_AND_FORWARD"'
                )
    return None
