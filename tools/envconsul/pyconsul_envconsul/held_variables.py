"""Keep the child's variables apart from the newest ones during a rollout.

Variables from keys and static secrets are *held*: they reach the child only through the
rollout. Variables from services and credentials are *live*: every start of the child
gets the newest. With ``-restart-lock``, all variables are live.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from pyconsul_toolkit.rollout.shared.stamps import (
    Candidate,
    Input,
    Inputs,
    KeySource,
    Memory,
    key_source,
    secret_input,
    secret_source,
    version_of,
)
from pyconsul_toolkit.vault.records import Request, Secret, is_credential

from .environment import collect
from .sources import KeyValues, Service

if TYPE_CHECKING:
    from pyconsul_toolkit.rollout.messages import Recalled

    from .config import Config
    from .environment import Variables
    from .sources import Source, SourceQuery

    Results = Mapping[SourceQuery, Any]


class Held(NamedTuple):
    """The held data at one time."""

    variables: Variables
    keys: Variables | None = None
    """The variables that are not from Vault; ``None`` if they cannot be told apart."""
    secrets: Mapping[str, str] = {}
    """The static secrets as JSON, by query."""
    from_vault: Mapping[bytes, bytes] = {}
    results: Mapping[SourceQuery, Any] = {}
    """The KV results from which ``keys`` was built, as far as they are known."""


class HeldVariables:
    """The newest, the accepted and the child's variables."""

    def __init__(self, config: Config, memory: bytes = b"") -> None:
        """``memory`` is what ``dumped_memory`` returned in an earlier process."""
        try:
            self.memory = msgspec.json.decode(memory, type=Memory)
        except msgspec.MsgspecError:
            self.memory = Memory()
        self.newest = Candidate(Held({}))
        self.accepted: Candidate[Held] | None = None
        """The last data that passed; ``None`` before the first start."""
        self.shown: Variables = {}
        """The held variables that the child gets."""
        self.live: Variables = {}
        self.lease_s = 0.0
        """The shortest lease of a credential, or 0."""
        self.requests: dict[str, Request] = {}
        """The request for each static secret, by source."""
        self._config = config
        self._results: Results = {}
        self._inputs: Inputs = {}
        self._cached: tuple[Variables, Mapping[str, str]] = {}, {}
        self._has_cache = False
        self.cached_results: Results = {}
        self.has_inputs = False
        """Whether ``update`` has been called."""

    @property
    def variables(self) -> Variables:
        """The variables with which the child would start now."""
        return self.shown | self.live

    def update(self, config: Config, from_consul: Variables, results: Results) -> None:
        """Record the newest ``results``, which lack Consul's if it is unreachable."""
        self._config, self._results, self.has_inputs = config, results, True
        variables = from_consul | self._collect(config.secrets, results)
        if config.rollout is None:
            self.live = variables
            return
        credentials = [
            source
            for source in config.secrets
            if is_credential(source.request, results.get(source.query))
        ]
        secrets: list[Secret | None] = [results.get(s.query) for s in credentials]
        leases = (secret.lease_duration for secret in secrets if secret)
        self.lease_s = min(filter(None, leases), default=0.0)
        services = [source for source in config.sources if isinstance(source, Service)]
        live = self._collect([*services, *credentials], results)
        if self._is_offline:
            live = self._cached_membership(from_consul) | live
        # A later source can override a live variable.
        self.live = {k: v for k, v in variables.items() if live.get(k) == v}
        requests: dict[str, Request] = {}
        for source in config.secrets:
            if source not in credentials and source.request not in requests.values():
                name = secret_source(source.request.target, requests)
                requests[name] = source.request
        self.requests = requests
        candidate = self._candidate(from_consul, results)
        if (candidate.data, candidate.reads) != (self.newest.data, self._inputs):
            self.newest, self._inputs = candidate, dict(candidate.reads)

    def accept(self, candidate: Candidate[Held]) -> None:
        """Give the child ``candidate``, and keep it for rollbacks and restarts."""
        self.accepted, self.shown = candidate, candidate.data.variables

    def reset(self, running: Variables) -> None:
        """End any trial, because a reload has changed the rollout's own settings."""
        if self._config.rollout is None:
            self.newest, self._inputs = Candidate(Held({})), {}
            self.accept(self.newest)
        elif self.accepted is not None and self.accepted.data.keys is not None:
            self.accept(self.accepted)
        else:
            self.accept(Candidate(Held(running)))

    @property
    def _is_offline(self) -> bool:
        return any(each.query not in self._results for each in self._config.sources)

    def _cached_membership(self, cached: Variables) -> Variables:
        names = set(self.memory.live)
        return {name: value for name, value in cached.items() if name.hex() in names}

    def use_cache(self, cached: Variables, secrets: Mapping[str, str]) -> None:
        """Record the cache's variables and secrets, whose ``memory`` is loaded."""
        membership = self._cached_membership(cached)
        keys = {name: value for name, value in cached.items() if name not in membership}
        self._cached, self._has_cache = (keys, secrets), True

    def fallback(self) -> Candidate[Held] | None:
        """Return the cached keys, with the cached secrets or else the newest ones.

        With ``start_without_consul``, an offline host without a cache has no keys.
        """
        if not (self._has_cache or self._is_offline):
            return None
        return self._candidate(self._cached[0], self._with_cached())

    def cached_inputs(self) -> Inputs | None:
        """Return the inputs that the host had accepted when it wrote its cache."""
        return self.memory.accepted if self._has_cache else None

    def dump(self) -> bytes | None:
        """Return the accepted variables from Consul, and the memory."""
        content = self.cache_content()
        return content and msgspec.json.encode(([*content[0].items()], self.memory))

    def load(self, dumped: bytes) -> None:
        """Use a result of ``dump`` as the cache; raises ValueError."""
        kind = tuple[list[tuple[bytes, bytes]], Memory]
        variables, memory = msgspec.json.decode(dumped, type=kind)
        self.memory.restore(memory)
        self.use_cache(dict(variables), {})

    def _with_cached(self) -> dict[SourceQuery, Any]:
        """Return the results without the keys, and with the cached secrets."""
        known, accepted = self._results.items(), self.memory.accepted
        results = {q: each for q, each in known if not isinstance(each, KeyValues)}
        secrets = self._cached[1]
        for query, name in self._secret_sources().items():
            if query[0] in secrets:
                secret = Secret(data=msgspec.Raw(secrets[query[0]].encode()))
                digest = secret_input(secret.fields(str), self.memory).digest
                if name in accepted and accepted[name].digest == digest:
                    results[query] = secret
        return results

    def _secret_sources(self) -> dict[SourceQuery, str]:
        names = {request: name for name, request in self.requests.items()}
        secrets = self._config.secrets
        return {s.query: names[s.request] for s in secrets if s.request in names}

    def recalled(self, found: Recalled, *, uses_cache: bool) -> Candidate[Held]:
        """Return the cached or the newest data, but with the sources in ``found``."""
        results = self._with_cached() if uses_cache else dict(self._results)
        for query, name in self._secret_sources().items():
            if name in found.secrets:
                results[query] = found.secrets[name]
        if uses_cache:
            return self._candidate(self._cached[0], results)
        for query in results:
            if (source := _key_source(query)) and source.name in found.keys:
                pairs = found.keys[source.name]
                keys = KeyValues((pair.key, pair.raw) for pair in pairs)
                keys.indexes = [pair.modify_index for pair in pairs]
                results[query] = keys
        return self._candidate(self._collect(self._config.sources, results), results)

    def with_secrets(self, data: Held, newest: Held) -> Held:
        """Return ``data``, but with the static secrets of ``newest``."""
        keys = data.variables if data.keys is None else data.keys
        variables = {**keys, **newest.from_vault}
        return newest._replace(
            variables=variables, keys=data.keys, results=data.results
        )

    @property
    def accepted_results(self) -> Results:
        """The results of the accepted keys, and the newest ones of services."""
        services = {s.query for s in self._config.sources if isinstance(s, Service)}
        live = {q: each for q, each in self._results.items() if q in services}
        return {**live, **self.accepted.data.results} if self.accepted else live

    def cache_content(self) -> tuple[Variables, Mapping[str, str]] | None:
        """Return the accepted variables from Consul and the secrets, if any."""
        if (accepted := self.accepted) is None or accepted.data.keys is None:
            return None
        if not accepted.is_cacheable:
            return None
        has_keys = any(map(key_source, accepted.reads))
        if self._is_offline or has_keys != any(map(key_source, self.newest.reads)):
            return None  # The host has started without Consul, and knows nothing new.
        self.memory.accepted, self.memory.version = accepted.reads, accepted.version
        services = [s for s in self._config.sources if isinstance(s, Service)]
        live = self._collect(services, self._results).items()
        newest = {name: value for name, value in live if name in self.live}
        self.memory.live = [name.hex() for name in newest]
        return accepted.data.keys | newest, accepted.data.secrets

    def dumped_memory(self) -> bytes:
        """Return what the cache must keep in addition to the data."""
        return msgspec.json.encode(self.memory)

    def _candidate(self, from_consul: Variables, results: Results) -> Candidate[Held]:
        config, inputs, secrets = self._config, Inputs(), dict[str, str]()
        for query in dict.fromkeys(source.query for source in config.sources):
            if (source := _key_source(query)) is None:
                continue
            if query in results:
                inputs[source.name] = self._input(source, results[query])
            elif source.name in self.memory.accepted:  # The variables are the cache's.
                inputs[source.name] = self.memory.accepted[source.name]
        for query, name in self._secret_sources().items():
            if query in results:
                secret: Secret | None = results[query]
                inputs[name] = secret_input(secret and secret.fields(str), self.memory)
                if secret is not None:
                    secrets[query[0]] = bytes(secret.data).decode()
        keys = {k: v for k, v in from_consul.items() if k not in self.live}
        from_vault = self._collect(config.secrets, results)
        held = {k: v for k, v in from_vault.items() if k not in self.live}
        is_read = all(source.query in results for source in config.sources)
        version = version_of(inputs) if is_read else self.memory.version
        known = {**self.cached_results, **results}.items()
        used = {query: each for query, each in known if isinstance(each, KeyValues)}
        return Candidate(Held(keys | held, keys, secrets, held, used), inputs, version)

    def _input(self, source: KeySource, keys: KeyValues) -> Input:
        indexes = dict(zip((key for key, _ in keys), keys.indexes, strict=True))
        known = self._inputs.get(source.name)
        return self.memory.key_input(source, indexes, keys.read_index, keys, known)

    def _collect(self, sources: Sequence[Source], results: Results) -> Variables:
        return collect(
            [source for source in sources if source.query in results],
            results,
            sanitize=self._config.sanitize,
            upcase=self._config.upcase,
            dropped=lambda _: None,
        )


def _key_source(query: SourceQuery) -> KeySource | None:
    path, params = query[0], dict(query[1])
    if not path.startswith("/v1/kv/"):
        return None
    key = path.removeprefix("/v1/kv/")
    return KeySource(key, "recurse" in params, params.get("dc", ""))
