"""The ``service-intentions`` config entry.

Whichever API submitted an intention, it is validated as an item of ``Sources``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Annotated, Any, ClassVar

from pyconsul.entry_kinds.base import Entry, Find, Role
from pyconsul.entry_kinds.http import (
    HTTP_FAMILY,
    PathMatch,
    ServiceRouteHTTPMatchHeader,
    check_methods,
    upper_case,
)
from pyconsul.entry_kinds.jwt_provider import JWTProvider
from pyconsul.entry_kinds.malformed import field_named, maps_in
from pyconsul.lib.regex_check import pattern_problem
from pyconsul.types.errors import CommandError, ConsulError
from pyconsul.types.field_table import Details, Trait
from pyconsul.types.intentions import WILDCARD, IntentionJWTRequirement, precedence
from pyconsul.types.records import Record
from pyconsul.types.wire_fields import (
    Newer,
    Plain,
    Shown,
    decode_block,
    is_malformed,
    is_zero,
    wire_fields,
    wire_name,
)

WITHOUT_LEGACY_ID = {"LegacyID": "", "LegacyCreateTime": None, "LegacyUpdateTime": None}
"""The stored values of a source that was not written through the legacy API."""
_SOURCE_CONDITIONS = ("Name", "Permissions", "Precedence", "Peer", "SamenessGroup")
_NO_JWT = IntentionJWTRequirement()
_LOOSE_MATCH = Details(unsupported="this header match (use Regex instead)")


# It stays a dict, so that an unknown field in it also denies requests.
_StoredJWT = Annotated[
    Plain | None, Details(block=IntentionJWTRequirement), Trait.NEWER
]


class PermissionHeader(ServiceRouteHTTPMatchHeader, frozen=True, kw_only=True):
    """An L7 permission's condition on one HTTP request header."""

    contains: Annotated[str, _LOOSE_MATCH] = ""
    ignore_case: Annotated[bool, _LOOSE_MATCH] = False


class PermissionMatch(PathMatch, frozen=True, kw_only=True):
    """Matches HTTP requests by path, headers and method."""

    header: list[PermissionHeader] | None = None
    """Conditions on headers, all of which must match. Each condition has a header
    `Name` and one test, such as `Exact` or `Prefix`.
    """
    methods: list[str] | None = None
    """The request must use one of these HTTP methods."""


class Permission(Record, frozen=True, kw_only=True):
    """An L7 permission that allows or denies the matching HTTP requests."""

    action: Shown[str] = ""
    """`allow` or `deny`."""
    http: PermissionMatch | None = wire_name("HTTP", None)
    """Conditions on the request, all of which must match."""
    jwt: _StoredJWT = wire_name("JWT", None)
    """A [JWT](how-to/mesh/intentions.md#require-a-jwt) that the request must have."""


class Source(Record, frozen=True, kw_only=True):
    """The intention from one source service to the entry's service."""

    name: Shown[str] = ""
    """The source service, or `*` for all services."""
    action: str = ""
    """Whether to `allow` or `deny` connections from the source. Set either this field
    or `Permissions`.
    """
    permissions: list[Permission] | None = None
    """[L7 permissions](how-to/mesh/intentions.md#l7-permissions) for single requests.
    The first match applies.
    """
    precedence: int = 0
    """Read-only. The servers compute the precedence from whether the source and
    destination names are wildcards (`*`).
    """
    legacy_id: str = wire_name("LegacyID", "")
    """Read-only. The ID of an intention that was created through the legacy API."""
    type: str = ""
    """The only type is `consul`, which is the default."""
    description: str = ""
    """A note for operators."""
    legacy_meta: dict[str, str] | None = None
    """Read-only. The metadata of a legacy intention."""
    legacy_create_time: Annotated[Any, Trait.TIME] = None
    """Read-only. When a legacy intention was created."""
    legacy_update_time: Annotated[Any, Trait.TIME] = None
    """Read-only. When a legacy intention was last changed."""
    peer: Newer[str] = ""
    """The cluster peer that the source service runs in. Without it, the intention
    matches only local services.
    """
    sameness_group: Newer[str] = ""
    """Matches the source service in all members of this sameness group, except those
    that have their own source of that name. It cannot be set with `Peer`.
    """

    def validate(self, where: str, destination: str) -> None:
        """Raise ``ConsulError`` for an invalid source; ``where`` is its path."""
        if not self.name:
            raise ConsulError(f"{where}.Name is required")
        check_no_partial_wildcard(f"{where}.Name", self.name)
        if WILDCARD in self.peer:
            raise ConsulError(f"{where}.Peer: cannot use wildcard '*' in peer")
        if WILDCARD in self.sameness_group:
            raise ConsulError(f"{where}.SamenessGroup: cannot use wildcard '*'")
        if self.peer and self.sameness_group:
            raise ConsulError(f"{where}: set either Peer or SamenessGroup")
        if self.type not in ("", "consul"):
            raise ConsulError(f"{where}.Type must be set to 'consul'")
        if not self.permissions:
            _check_action(where, self.action)
        elif self.action:
            raise ConsulError(
                f"{where}.Action must be omitted if Permissions are specified"
            )
        elif destination == WILDCARD:  # Not every service uses HTTP.
            raise ConsulError(
                f"{where}.Permissions cannot be used with the wildcard destination '*'"
            )
        for at, permission in enumerate(self.permissions or ()):
            _check_permission(f"{where}.Permissions[{at}]", permission)

    def jwt_providers(self) -> list[str]:
        """Return the names of the JWT providers in the permissions."""
        required = (jwt_requirement(item.jwt) for item in self.permissions or ())
        return [name for requirement in required for name in requirement.provider_names]

    def normalize(self, stored: Plain, destination: str) -> None:
        """Fill in the defaults in ``stored``, from which the source was decoded."""
        stored["Type"] = "consul"
        stored["Precedence"] = precedence(self.name, destination)
        for at, permission in enumerate(self.permissions or ()):
            if permission.http:
                match = stored["Permissions"][at]["HTTP"]
                match["Methods"] = upper_case(permission.http.methods) or None


class ServiceIntentions(Entry, frozen=True, kw_only=True):
    """Holds all [intentions](how-to/mesh/intentions.md) for one destination."""

    KIND = "service-intentions"
    PURPOSE = "allowed and denied source services"
    EXAMPLE: ClassVar[Plain] = {"Sources": [{"Name": "web", "Action": "allow"}]}
    READ_PERMISSION = WRITE_PERMISSION = "intention"
    ROLES = Role.CHECKS_PROTOCOLS

    name: Shown[str] = ""
    """Required. The destination service, or `*` for all services."""
    sources: Shown[list[Source] | None] = None
    """One intention for each source."""
    jwt: _StoredJWT = wire_name("JWT", None)
    """A JWT that every request of the `Sources` must have."""

    def jwt_providers(self) -> list[str]:
        """Return the names of the JWT providers in the entry and in its sources."""
        listed = [
            name for source in self.sources or () for name in source.jwt_providers()
        ]
        return [*jwt_requirement(self.jwt).provider_names, *listed]

    def validate_change(self, find: Find) -> None:
        """Check that the JWT providers exist."""
        check_providers(self.jwt_providers(), find)

    def validate(self) -> None:
        """Validate the destination and each source."""
        super().validate()
        check_no_partial_wildcard("Name", self.name)
        check_jwt("JWT", self.jwt)
        if not self.sources:
            raise ConsulError("At least one source is required")
        for at, source in enumerate(self.sources):
            source.validate(f"Sources[{at}]", self.name)
        check_unique_sources(
            (source.peer.lower(), source.name)
            for source in self.sources
            if not source.sameness_group
        )
        seen: set[tuple[str, str]] = set()
        for at, source in enumerate(self.sources):
            key = source.sameness_group.lower(), source.name
            if source.sameness_group and key in seen:
                raise ConsulError(
                    f'Sources[{at}] defines sameness-group("{key[0]}") "{source.name}" '
                    "more than once"
                )
            seen.add(key)

    def normalize(self) -> None:
        """Clear the fields of legacy intentions, and sort the sources by precedence."""
        sources: list[Plain] = self.stored["Sources"]
        for source, stored in zip(self.sources or (), sources, strict=True):
            stored.update(WITHOUT_LEGACY_ID, LegacyMeta=None)
            source.normalize(stored, self.name)
        sources.sort(key=lambda stored: -stored["Precedence"])

    def check_protocols(self, protocol_of: Callable[[str], str]) -> None:
        """Check that a service with L7 permissions uses an HTTP-based protocol."""
        is_l7 = any(source.permissions for source in self.sources or ())
        if not is_l7 or self.name == WILDCARD:
            return
        if (protocol := protocol_of(self.name)) not in HTTP_FAMILY:
            raise CommandError(
                f'service "{self.name}" has protocol "{protocol}", which is'
                " incompatible with L7 intentions permissions"
            )

    @classmethod
    def complete(cls, fields: Plain) -> None:
        """Normalize the sources, which Consul's leaders write to the log unchanged."""
        for source in fields["Sources"] or ():
            source["Type"] = source["Type"] or "consul"
            if not source["LegacyID"]:
                source.update(WITHOUT_LEGACY_ID)

    @classmethod
    def restrict_malformed(cls, name: str, fields: Plain) -> None:
        """Deny each source that has a malformed condition.

        A source without a readable name might have denied any service, so the wildcard
        source is then denied.
        """
        own, listed = cls.definitions(), fields.get("Sources")
        denies_all = is_malformed(field_named(own, "JWT"), fields.get("JWT"))
        if not (denies_all or is_malformed(field_named(own, "Sources"), listed)):
            return
        members = wire_fields(Source)
        conditions = [field for field in members if field.name in _SOURCE_CONDITIONS]
        sources = maps_in(listed)
        denied = [
            source
            for source in sources
            if denies_all
            or any(is_malformed(field, source.get(field.name)) for field in conditions)
        ]
        names = [source.get("Name") for source in sources]
        if listed and (sources != listed or not all(map(_is_name, names))):
            if WILDCARD not in names:
                sources.append({"Name": WILDCARD})
            denied += [source for source in sources if source.get("Name") == WILDCARD]
        for source in denied:
            source["Action"] = "deny"
            source["Precedence"] = precedence(source.get("Name") or "", name)
        fields["Sources"] = sources


def jwt_requirement(stored: Plain | None) -> IntentionJWTRequirement:
    """Decode a ``JWT`` block, which has no providers if it is unset."""
    return decode_block(stored, IntentionJWTRequirement) if stored else _NO_JWT


def check_providers(names: Iterable[str], find: Find) -> None:
    """Raise ``ConsulError`` unless each name is that of a ``jwt-provider`` entry."""
    for name in dict.fromkeys(names):
        if find(JWTProvider, name) is None:
            raise ConsulError(
                f"Referenced JWT Provider does not exist. Provider Name: {name}"
            )


def check_jwt(where: str, stored: Plain | None) -> None:
    """Raise ``ConsulError`` unless the ``JWT`` block at the path ``where`` is valid."""
    for at, provider in enumerate(jwt_requirement(stored).providers or ()):
        if not provider.name:
            raise ConsulError(f"{where}.Providers[{at}].Name is required")
        if not all(
            claim.path and all(claim.path) for claim in provider.verify_claims or ()
        ):
            raise ConsulError(
                f"{where}.Providers[{at}].VerifyClaims: each Path needs at least one "
                "key, and no empty one"
            )


def _is_name(value: object) -> bool:
    return isinstance(value, str) and bool(value)


def check_unique_sources(sources: Iterable[tuple[str, str]]) -> None:
    """Raise ``CommandError`` if an entry lists a peer and a source name twice.

    Raft logs are replayed with this check, so it is frozen.
    """
    seen: set[tuple[str, str]] = set()
    for at, (peer, name) in enumerate(sources):
        if (peer, name) in seen:
            label = f'peer("{peer}") "{name}"' if peer else f'"{name}"'
            raise CommandError(f"Sources[{at}] defines {label} more than once")
        seen.add((peer, name))


def check_no_partial_wildcard(where: str, name: str) -> None:
    """Raise ``ConsulError`` if the name in the field ``where`` is like ``web-*``."""
    if WILDCARD in name and name != WILDCARD:
        raise ConsulError(partial_wildcard_error(where))


def partial_wildcard_error(where: str) -> str:
    """Return the error message for a name that combines ``*`` with other characters."""
    return f"{where}: wildcard character '*' cannot be used with partial values"


def _check_action(where: str, action: str) -> None:
    if action not in ("allow", "deny"):
        raise ConsulError(f"{where}.Action must be set to 'allow' or 'deny'")


def _check_pattern(where: str, pattern: str) -> None:
    if problem := pattern_problem(pattern):
        raise ConsulError(f"{where}: {problem}")


def _check_permission(where: str, permission: Permission) -> None:
    _check_action(where, permission.action)
    check_jwt(f"{where}.JWT", permission.jwt)
    http, where = permission.http, f"{where}.HTTP"
    if http is None:
        raise ConsulError(f"{where} is required")
    if is_zero(http):
        raise ConsulError(f"{where} should not be empty")
    http.check_single_path(where)
    http.check_leading_slash(f"{where}.")
    _check_pattern(f"{where}.PathRegex", http.path_regex)
    for at, header in enumerate(http.header or ()):
        _check_pattern(f"{where}.Header[{at}].Regex", header.regex)
        header.validate(f"{where}.Header[{at}]", header.contains)
    check_methods(f"{where}.", http.methods)
