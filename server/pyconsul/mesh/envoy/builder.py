"""Assemble a proxy's xDS resources from cached parts that proxies share.

Each part is built by a *fragment*, which is a function that returns a few xDS
resources. The function is run again only when the cluster data that it read has
changed. Its result stays cached for as long as any proxy uses it.
"""

from __future__ import annotations

import hashlib
import json
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple, cast
from weakref import WeakSet, WeakValueDictionary

from pyconsul.mesh.envoy import api_gateway, gateways, sidecar
from pyconsul.mesh.envoy.access_logs import with_access_logs
from pyconsul.mesh.envoy.clusters import CLUSTER
from pyconsul.mesh.envoy.endpoints import ENDPOINTS, with_locality
from pyconsul.mesh.envoy.extensions.pipeline import with_extensions
from pyconsul.mesh.envoy.fragments import Fragment
from pyconsul.mesh.envoy.inputs import (
    COMPLETENESS,
    FALLBACK,
    ROUTED_TO,
    Completeness,
    InputKey,
    Inputs,
    InputUnavailableError,
    MissingError,
    Plain,
    Proxy,
    Settings,
)
from pyconsul.mesh.envoy.listeners import LISTENER
from pyconsul.mesh.envoy.proxy_options import with_proxy_options
from pyconsul.mesh.envoy.routes import ROUTES
from pyconsul.mesh.envoy.tls import SECRET

RESOURCE_TYPES = (CLUSTER, ENDPOINTS, SECRET, LISTENER, ROUTES)
"""The type URLs of xDS resources, with dependencies first."""
_KINDS = {
    "connect-proxy": sidecar.parts,
    "ingress-gateway": gateways.ingress,
    "terminating-gateway": gateways.terminating,
    "mesh-gateway": gateways.mesh,
    "api-gateway": api_gateway.parts,
}


class Resource(NamedTuple):
    """An encoded xDS resource."""

    kind: str
    name: str
    version: str
    """A hash of the resource's content, so that it is the same on every xDS stream."""
    data: bytes
    needs: frozenset[str] = frozenset()
    """The names of the resources that this resource depends on.

    A listener or route depends on clusters, and an EDS cluster depends on its
    endpoints.
    """
    completeness: Completeness = Completeness.COMPLETE
    fallback: Resource | None = None
    """What Envoy gets if it rejects this resource.

    Its ``version`` is this resource's, but its ``data`` has another one. An Envoy that
    reconnects therefore gets this resource again.
    """


Encode = Callable[[str, str, Plain], bytes]
"""A function that encodes a resource, given its name, version and content."""


class BuiltFragment:
    """The result of one function that builds part of an Envoy configuration.

    Such a function is called a fragment. The result holds the encoded xDS resources and
    records the data that the function read.
    """

    __slots__ = (
        "__weakref__",
        "is_complete",
        "is_pending",
        "is_stale",
        "problems",
        "read",
        "resources",
    )

    def __init__(
        self, inputs: Inputs, resources: tuple[Resource, ...], *, is_complete: bool
    ) -> None:
        self.read = inputs.read
        self.problems = inputs.problems
        self.resources = resources
        self.is_complete = is_complete
        """Whether enough data was available to determine all of the resources."""
        self.is_pending = None in inputs.read.values()
        """Whether data that the fragment read is being fetched for the first time."""
        self.is_stale = False
        """Whether any data that the fragment read has changed since it was built."""


class Configuration(NamedTuple):
    """The complete set of xDS resources for one proxy."""

    proxy: Proxy
    resources: dict[str, dict[str, Resource]]
    """The resources by type URL and name."""
    listed: BuiltFragment
    """A record of the data that decided which parts the configuration has."""
    parts: list[tuple[Fragment, BuiltFragment]]
    input_keys: set[InputKey]
    """The keys of all data, such as certificates, that the configuration depends on."""
    is_complete: bool
    """Whether the configuration lists all of the proxy's resources.

    Only then may Envoy be told to delete resources that are not listed.
    """
    is_pending: bool
    """Whether data for the configuration is being fetched for the first time."""
    problems: list[str]

    @property
    def can_start(self) -> bool:
        """Whether a new Envoy may get its first listeners, which make it ready."""
        built = (result for _, result in self.parts)
        if self.proxy.service.kind.endswith("-gateway"):
            return bool(self.resources[LISTENER]) or not any(x.problems for x in built)
        if not self.resources[LISTENER] or (public := next(built)).is_pending:
            return False
        # Despite a failed public listener, a certificate lets it call its upstreams.
        leaves = (known for key, known in public.read.items() if key.what == "leaf")
        return not any(known and isinstance(known[0], Exception) for known in leaves)


class ConfigBuilder:
    """Builds the xDS configurations of proxies, caching the parts that they share.

    The constructor's ``known`` argument maps each ``InputKey`` to the data that was
    fetched for it, such as a certificate or a service's instances. The caller keeps
    that mapping up to date.
    """

    def __init__(
        self, known: Mapping[InputKey, Any], settings: Settings, encode: Encode
    ) -> None:
        self.settings = settings
        self._known = known
        self._encode = encode
        self._built: WeakValueDictionary[tuple[Fragment, str], BuiltFragment] = (
            WeakValueDictionary()
        )
        self._latest = WeakValueDictionary[Fragment, BuiltFragment]()
        """Each fragment's last result, for other tokens that can read equal data."""
        self._readers = defaultdict[InputKey, WeakSet[BuiltFragment]](WeakSet)

    def changed(self, input_key: InputKey) -> None:
        """Mark the cached parts of Envoy configurations that use changed data as stale.

        ``input_key`` identifies the data that has changed.
        """
        for built in self._readers.pop(input_key, ()):
            built.is_stale = True

    def configure(
        self, proxy: Proxy, before: Configuration | None = None
    ) -> Configuration:
        """Build and return a proxy's xDS configuration from the data that is available.

        ``before`` is the previous configuration. If it belongs to the same proxy, its
        unchanged parts are reused. If nothing has changed, ``before`` itself is
        returned.
        """
        if before is None or before.proxy is not proxy or before.listed.is_stale:
            listed, parts = self._list(proxy)
            built = [(part, self._make(part, proxy.token)) for part in parts]
        else:
            listed = before.listed
            if not any(result.is_stale for _, result in before.parts):
                return before
            built = [
                (part, self._make(part, proxy.token) if result.is_stale else result)
                for part, result in before.parts
            ]
            if (patched := _patched(before, built)) is not None:
                return patched
        resources: dict[str, dict[str, Resource]] = {
            kind: {} for kind in RESOURCE_TYPES
        }
        fragments = [listed, *(result for _, result in built)]
        for result in fragments:
            for resource in result.resources:
                resources[resource.kind][resource.name] = resource
        return Configuration(
            proxy,
            resources,
            listed,
            built,
            input_keys=set[InputKey]().union(*(result.read for result in fragments)),
            is_complete=all(result.is_complete for result in fragments),
            is_pending=any(result.is_pending for result in fragments),
            problems=list(
                {text: None for result in fragments for text in result.problems}
            ),
        )

    def _list(self, proxy: Proxy) -> tuple[BuiltFragment, list[Fragment]]:
        """Choose the functions that must run to build a proxy's xDS resources.

        Return a pair of a ``BuiltFragment`` and the list of functions. The
        ``BuiltFragment`` holds no resources. It only records which cluster data the
        choice depends on.
        """
        parts: list[Fragment] = []
        inputs, is_complete = Inputs(self._known, self.settings, proxy.token), True
        try:
            parts = with_locality(proxy, _KINDS[proxy.service.kind](inputs, proxy))
            parts = with_proxy_options(inputs, proxy, parts, self._encode)
            parts = with_access_logs(inputs, proxy, parts)
            parts = with_extensions(inputs, proxy, parts)
        except MissingError, InputUnavailableError:
            parts, is_complete = [], False  # They might lack their extensions.
        except KeyError:
            inputs.report(f"service {proxy.service.id} is not a proxy")
        return self._track(BuiltFragment(inputs, (), is_complete=is_complete)), parts

    def _make(self, part: Fragment, token: str) -> BuiltFragment:
        key = (part, token)
        built = self._built.get(key)
        if built is not None and not built.is_stale:
            return built
        inputs, is_complete = Inputs(self._known, self.settings, token), True
        resources: tuple[Resource, ...] = ()
        latest = self._latest.get(part)
        try:
            if latest is not None and inputs.repeat(latest.read):
                resources = latest.resources
            else:
                made = [*part.make(inputs, *part.args), *inputs.attached.values()]
                # Most changes of an input, such as an instance, alter few resources.
                before = latest or built
                old = {one.version: one for one in (before.resources if before else ())}
                resources = tuple(map(partial(self._with_fallbacks, inputs, old), made))
        except MissingError, InputUnavailableError:
            is_complete = False
        except ValueError as error:
            inputs.report(str(error))
        built = self._built[key] = self._track(
            BuiltFragment(inputs, resources, is_complete=is_complete)
        )
        if token and is_complete and not built.problems:
            self._latest[part] = built
        return built

    def _track(self, built: BuiltFragment) -> BuiltFragment:
        for key in built.read:
            self._readers[key].add(built)
        return built

    def _with_fallbacks(
        self, inputs: Inputs, old: Mapping[str, Resource], content: Plain
    ) -> Resource:
        """Encode a resource, or else the first of its fallbacks that is valid."""
        if (other := content.pop(FALLBACK, None)) is None:
            return self._resource(old, content)
        fallback = self._with_fallbacks(inputs, old, dict(other))
        try:
            resource = self._resource(old, content)
        except ValueError as error:
            inputs.report(f"a setting cannot be applied: {error}")
            return fallback
        # A change of only the fallback must also reach an Envoy that uses it.
        both = hashlib.sha256((resource.version + fallback.version).encode())
        version = both.hexdigest()
        data = self._encode(resource.name, version, content)
        return resource._replace(
            version=version, data=data, fallback=_with_version(fallback, version)
        )

    def _resource(self, old: Mapping[str, Resource], content: Plain) -> Resource:
        """Encode a resource, unless ``old`` has the encoding of its version."""
        kind: str = content["@type"]
        name: str = content.get("name") or content.get("cluster_name") or ""
        completeness = content.pop(COMPLETENESS, Completeness.COMPLETE)
        routed_to = content.pop(ROUTED_TO, ())
        try:
            text = json.dumps(content, sort_keys=True, separators=(",", ":"))
        except RecursionError:  # The decoder of a user's JSON needs less of the stack.
            raise ValueError(f"{name}: nested too deeply") from None
        version = hashlib.sha256(text.encode()).hexdigest()
        needs: frozenset[str] = frozenset()
        if kind in (LISTENER, ROUTES):
            needs = frozenset((*routed_to, *_cluster_names(content)))
        elif kind == CLUSTER and content.get("type") == "EDS":
            needs = frozenset((name,))
        data = (
            same.data
            if (same := old.get(version))
            else self._encode(name, version, content)
        )
        return Resource(kind, name, version, data, needs, completeness)


def _with_version(resource: Resource, version: str) -> Resource:
    fallback = resource.fallback and _with_version(resource.fallback, version)
    return resource._replace(version=version, fallback=fallback)


def _cluster_names(content: Plain) -> Iterator[str]:
    """Yield the clusters to which a listener or a route configuration sends traffic."""
    stack: list[tuple[str, Any]] = [("", content)]
    while stack:
        key, value = stack.pop()
        if isinstance(value, list):
            stack += [(key, item) for item in cast("list[Any]", value)]
        elif isinstance(value, dict):
            fields = cast("Plain", value)
            stack += fields.items()
            if key == "clusters":  # one of the weighted clusters of a splitter
                stack.append(("cluster", fields.get("name")))
        elif key == "cluster" and isinstance(value, str) and value:
            yield value


def _patched(
    before: Configuration, built: list[tuple[Fragment, BuiltFragment]]
) -> Configuration | None:
    """Update a proxy's xDS configuration by replacing only the changed resources.

    ``before`` is the previous configuration, and ``built`` holds the current results of
    the functions that build its resources. This is a fast path for changes that affect
    only the contents of existing resources, such as health changes, which affect many
    proxies. The dict of each unchanged resource type is shared with ``before``.

    Return the updated copy, or ``None`` if a full rebuild is needed, for example
    because a resource was added or removed.
    """
    resources = dict(before.resources)
    for (_, old), (_, new) in zip(before.parts, built, strict=True):
        if old is new:
            continue
        if (
            old.problems != new.problems
            or not (old.is_complete and new.is_complete)
            or old.read.keys() != new.read.keys()
            or len(old.resources) != len(new.resources)
        ):
            return None
        for was, now in zip(old.resources, new.resources, strict=True):
            if was.name != now.name or was.kind != now.kind:
                return None
            if (was.version, was.completeness) != (now.version, now.completeness):
                resources[now.kind] = {**resources[now.kind], now.name: now}
    return before._replace(resources=resources, parts=built)
