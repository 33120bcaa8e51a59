"""Normalization of incoming HTTP requests, as set in the ``mesh`` config entry.

An L7 intention matches the path as the proxy sees it. Without normalization, a caller
can evade a deny rule for ``/admin`` with ``//admin`` or ``/%2fadmin`` if the
application treats those as the same path.
"""

from __future__ import annotations

from pyconsul.types.config_entries import Plain
from pyconsul.types.errors import ConsulError

_ESCAPED_SLASHES = "PathWithEscapedSlashesAction"
_UNDERSCORES = "HeadersWithUnderscoresAction"
_DISABLED = "InsecureDisablePathNormalization"
_SAFE_SLASH_ACTIONS = (
    "REJECT_REQUEST",
    "UNESCAPE_AND_REDIRECT",
    "UNESCAPE_AND_FORWARD",
)
_ACTIONS = {
    _ESCAPED_SLASHES: (
        "IMPLEMENTATION_SPECIFIC_DEFAULT",
        "KEEP_UNCHANGED",
        *_SAFE_SLASH_ACTIONS,
    ),
    _UNDERSCORES: ("ALLOW", "REJECT_REQUEST", "DROP_HEADER"),
}


def _settings(mesh: Plain | None) -> Plain:
    found: Plain = mesh or {}
    for name in ("HTTP", "Incoming", "RequestNormalization"):
        found = found.get(name) or {}
    return found


def check_normalization(mesh: Plain) -> None:
    """Raise ``ConsulError`` for an unknown action in ``RequestNormalization``."""
    settings = _settings(mesh)
    for name, actions in _ACTIONS.items():
        if settings.get(name) and settings[name] not in actions:
            raise ConsulError(
                f"HTTP.Incoming.RequestNormalization.{name} must be one of "
                f'{", ".join(actions)}, not "{settings[name]}"'
            )


def connection_manager_fields(mesh: Plain | None) -> Plain:
    """Return the request normalization fields for an inbound HTTP connection manager.

    The result is empty if the ``mesh`` config entry has no normalization settings. In
    that case, Envoy still resolves ``.`` and ``..`` path segments, because of a runtime
    flag in its bootstrap configuration.
    """
    settings = _settings(mesh)
    if not settings:
        return {}
    fields: Plain = {"normalize_path": not settings[_DISABLED]}
    if settings["MergeSlashes"]:
        fields["merge_slashes"] = True
    if settings[_ESCAPED_SLASHES]:
        fields["path_with_escaped_slashes_action"] = _action(settings, _ESCAPED_SLASHES)
    if settings[_UNDERSCORES]:
        fields["common_http_protocol_options"] = {
            "headers_with_underscores_action": _action(settings, _UNDERSCORES)
        }
    return fields


def _action(settings: Plain, name: str) -> str:
    # A restored entry can have an unknown action, which must not allow the request.
    return settings[name] if settings[name] in _ACTIONS[name] else "REJECT_REQUEST"


def evasion_warning(intentions: Plain, mesh: Plain | None) -> str | None:
    """Return a warning if a crafted URL path can bypass an L7 deny rule, or ``None``.

    ``intentions`` and ``mesh`` are the fields of the ``service-intentions`` and
    ``mesh`` config entries.
    """
    settings = _settings(mesh)
    if (
        settings.get("MergeSlashes")
        and settings[_ESCAPED_SLASHES] in _SAFE_SLASH_ACTIONS
        and not settings[_DISABLED]
    ):
        return None
    sources: list[Plain] = intentions.get("Sources") or []
    for source in sources:
        permissions: list[Plain] = source["Permissions"] or []
        for permission in permissions:
            http: Plain = permission["HTTP"] or {}
            paths = (http.get(f"Path{how}") for how in ("Exact", "Prefix", "Regex"))
            if permission["Action"] == "deny" and (
                path := next(filter(None, paths), "")
            ):
                return (
                    f'callers of "{intentions["Name"]}" can evade the intention that '
                    f'denies the path "{path}" with "//" or "%2F"; in the mesh config '
                    "entry, set HTTP.Incoming.RequestNormalization to MergeSlashes = "
                    f'true and {_ESCAPED_SLASHES} = "UNESCAPE_AND_FORWARD"'
                )
    return None
