"""The ``mesh`` config entry."""

from __future__ import annotations

from typing import Annotated, ClassVar

from pyconsul.entry_kinds.base import Entry
from pyconsul.entry_kinds.tls import ONLY_TLS_1_3, MeshDirectionalTLS
from pyconsul.types.errors import ConsulError
from pyconsul.types.field_table import Details, FieldFeature, Trait
from pyconsul.types.records import Record
from pyconsul.types.wire_fields import Newer, Plain, Shown, wire_name

REJECT = "REJECT_REQUEST"
SAFE_SLASH_ACTIONS = (REJECT, "UNESCAPE_AND_REDIRECT", "UNESCAPE_AND_FORWARD")
SLASH_ACTIONS = (
    "IMPLEMENTATION_SPECIFIC_DEFAULT",
    "KEEP_UNCHANGED",
    *SAFE_SLASH_ACTIONS,
)
UNDERSCORE_ACTIONS = ("ALLOW", REJECT, "DROP_HEADER")
_NORMALIZATION = Details(feature=FieldFeature("Request normalization", 1, (1, 20, 1)))


class RequestNormalization(Record, frozen=True, kw_only=True):
    """How proxies normalize a request before they match it with intentions."""

    insecure_disable_path_normalization: bool = False
    """Stops Envoy from normalizing `.`, `..` and percent-encoded characters in paths.
    """
    merge_slashes: bool = False
    """Replaces repeated slashes with one."""
    slash_action: str = wire_name("PathWithEscapedSlashesAction", "")
    """Handles `%2F` and `%5C`: `KEEP_UNCHANGED` (the default), `REJECT_REQUEST`,
    `UNESCAPE_AND_REDIRECT` or `UNESCAPE_AND_FORWARD`.
    """
    underscore_action: str = wire_name("HeadersWithUnderscoresAction", "")
    """Handles header names with underscores: `ALLOW` (the default), `REJECT_REQUEST` or
    `DROP_HEADER`.
    """


class IncomingHTTP(Record, frozen=True, kw_only=True):
    """The settings for incoming HTTP requests."""

    request_normalization: RequestNormalization | None = None
    """[Normalizes requests](how-to/mesh/intentions.md#request-normalization) before
    intentions are matched.
    """


class MeshHTTP(Record, frozen=True, kw_only=True):
    """The settings for HTTP-based services."""

    sanitize_x_forwarded_client_cert: Newer[bool] = False
    """Removes the [`X-Forwarded-Client-Cert`](reference/envoy.md#caller-identity)
    header, instead of adding the caller's certificate to it.
    """
    incoming: Annotated[IncomingHTTP | None, _NORMALIZATION] = None
    """Settings for requests to sidecars and terminating gateways."""


class MeshTLS(Record, frozen=True, kw_only=True):
    """The TLS settings of both sides of mTLS connections."""

    incoming: MeshDirectionalTLS | None = None
    """Applies to connections that sidecars and terminating gateways accept."""
    outgoing: MeshDirectionalTLS | None = None
    """Applies to connections that sidecars and ingress gateways open. If `TLS.Incoming`
    requires TLS 1.3 and `TLS.Outgoing` sets no version limit, proxies offer TLS 1.3
    automatically.
    """


class TransparentProxies(Record, frozen=True, kw_only=True):
    """The settings of all transparent proxies."""

    mesh_destinations_only: Shown[bool] = False
    """Prevents transparent proxies from connecting to addresses outside the mesh."""


class Peering(Record, frozen=True, kw_only=True):
    """The settings for connections to cluster peers."""

    peer_through_mesh_gateways: bool = False
    """Sends the servers' connections to and from peers [through mesh
    gateways](how-to/mesh/peered-services.md#connect-the-servers-through-gateways).
    """


class Mesh(Entry, frozen=True, kw_only=True):
    """Holds the settings for the whole mesh. There is one entry of this kind. It needs
    only `Kind = "mesh"`, and its name is `mesh`.
    """

    KIND = FIXED_NAME = "mesh"
    PURPOSE = "mesh-wide settings"
    EXAMPLE: ClassVar[Plain] = {"TransparentProxy": {"MeshDestinationsOnly": True}}
    READ_PERMISSION = ""
    HAS_NAME = False
    STRICTEST: ClassVar[Plain] = {
        "TransparentProxy.MeshDestinationsOnly": True,
        "TLS.Incoming": ONLY_TLS_1_3,
        "TLS.Outgoing": ONLY_TLS_1_3,
        "HTTP.Incoming.RequestNormalization": {
            "HeadersWithUnderscoresAction": REJECT,
            "MergeSlashes": True,
            "PathWithEscapedSlashesAction": REJECT,
        },
    }

    transparent_proxy: Shown[TransparentProxies] = TransparentProxies()
    """Settings for transparent proxies."""
    http: Annotated[MeshHTTP | None, Trait.NEWER] = wire_name("HTTP", None)
    """Settings for HTTP-based services."""
    allow_permissive: Newer[bool] = wire_name("AllowEnablingPermissiveMutualTLS", False)
    """Allows other entries to turn on [permissive
    mTLS](reference/config-entries.md#permissive-mtls).
    """
    validate_clusters: Newer[bool] = False
    """Has no effect. Proxies always validate the clusters of a route."""
    tls: Newer[MeshTLS | None] = wire_name("TLS", None)
    """TLS versions and cipher suites for mTLS."""
    peering: Newer[Peering | None] = None
    """Settings for cluster peering."""

    @property
    def peers_through_gateways(self) -> bool:
        """Whether the streams of peerings pass through mesh gateways."""
        return self.peering is not None and self.peering.peer_through_mesh_gateways

    @property
    def normalization(self) -> RequestNormalization | None:
        """The settings in ``HTTP.Incoming.RequestNormalization``, if there are any."""
        incoming = self.http.incoming if self.http else None
        return incoming.request_normalization if incoming else None

    @property
    def incoming_tls(self) -> MeshDirectionalTLS:
        """The TLS settings of the connections that proxies accept."""
        return (self.tls and self.tls.incoming) or MeshDirectionalTLS()

    @property
    def outgoing_tls(self) -> MeshDirectionalTLS:
        """The TLS settings of the connections that proxies open."""
        return (self.tls and self.tls.outgoing) or MeshDirectionalTLS()

    def validate(self) -> None:
        """Validate the request normalization and the TLS settings."""
        super().validate()
        rules = self.normalization or RequestNormalization()
        for name, action, actions in (
            ("PathWithEscapedSlashes", rules.slash_action, SLASH_ACTIONS),
            ("HeadersWithUnderscores", rules.underscore_action, UNDERSCORE_ACTIONS),
        ):
            if action and action not in actions:
                raise ConsulError(
                    f"HTTP.Incoming.RequestNormalization.{name}Action must be one of "
                    f'{", ".join(actions)}, not "{action}"'
                )
        self.incoming_tls.validate("TLS.Incoming.")
        self.outgoing_tls.validate("TLS.Outgoing.")
