"""The settings and variables of a run, and the child's environment that results."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from pyconsul_client.advice import OmissionWarnings
from pyconsul_client.errors import reason_of
from pyconsul_support.platform.processes import can_pass
from pyconsul_support.runtime.exits import ToolError
from pyconsul_support.runtime.notify import NAMES, Notifier
from pyconsul_toolkit.environ import inherited_environment, with_variables
from pyconsul_toolkit.supervised_child import ChildProcess, Program

from .dropped_names import dropped_names, without_shell
from .environment import collect, defect_of, encoded, filtered
from .naming import sanitized
from .sources import KeyValues, datacenter_of

if TYPE_CHECKING:
    from pyconsul_toolkit.vault.records import Request

    from .config import CommandLine, Config
    from .environment import Variables
    from .held_variables import HeldVariables
    from .secret_store import SecretStore
    from .sources import QueryResult, Source, SourceQuery

    Results = Mapping[SourceQuery, QueryResult]


class State:
    """What the synchronous start and the event loop share."""

    def __init__(self, line: CommandLine, config: Config) -> None:
        self.line, self.config = line, config
        self.parent: Variables = inherited_environment()
        self._environ = dict(os.environ)
        self.notifier = Notifier(self._environ if config.notify else {})
        if config.notify and not line.replace:
            for name in NAMES:
                self.parent.pop(name, None)
        self.results: Results = {}
        """The results from which ``from_consul`` was built; empty for the cache."""
        self._results_origin: object = None
        self.unread: set[SourceQuery] = set()
        """The queries whose first read has failed, so that ``fallbacks`` apply."""
        self.from_consul: Variables = {}
        self._from_vault: Results = {}
        self.variables: Variables = {}
        """The newest variables from Consul and Vault."""
        self.fault = ""
        """Why the newest variables could not be read or cannot be used."""
        self.secrets: SecretStore | None = None
        self.held: HeldVariables | None = None
        self.applied: Variables = {}
        """The variables that the child was started with or last notified of."""
        self._given: tuple[list[str], Variables] = ([], {})
        """The command and environment of the last start."""
        self.counts = {"changes": 0, "errors": 0, "reloads": 0}
        self._warned: set[str] = set()
        self._has_warned_of_shell = False
        self.omissions = OmissionWarnings(self.warn_once)

    @property
    def has_child(self) -> bool:
        """Whether envconsul supervises a child."""
        return not self.line.is_brief

    @property
    def is_brief(self) -> bool:
        """Whether the variables are fetched only once."""
        return self.config.once or self.line.is_brief

    @property
    def is_offline(self) -> bool:
        """Whether Consul has yet to supply the variables."""
        return bool(self.config.sources) and not self.results

    @property
    def uses_vault(self) -> bool:
        """Whether the run needs a Vault client."""
        config = self.config
        return bool(config.secrets or (config.vault.renew_token and self.has_child))

    @property
    def has_rollout(self) -> bool:
        """Whether a rollout chooses the variables."""
        return self.config.rollout is not None and not self.line.prints

    def start_secrets(self) -> SecretStore:
        """Return the Vault client, which the first call starts on the event loop."""
        if self.secrets is None:
            from .secret_store import SecretStore

            cache = self.config.variable_cache
            cached = cache.read_secrets() if cache else {}
            self.secrets = SecretStore(
                self.config, cached, once=self.is_brief, is_dry=self.line.diff
            )
            self.secrets.manager.is_in_use = self._has_given
        return self.secrets

    def reload_settings(self) -> bool:
        """Read the settings again; return ``False`` if they are invalid."""
        try:
            self.config = self.line.config(self._environ)
        except ToolError as error:
            self.config.logger.error(f"keeping the previous settings: {error}")
            return False
        if self.secrets is not None:
            self.secrets.reload(self.config)
        return True

    def log_at(self, level: str, text: str) -> None:
        """Log a message with the current settings."""
        getattr(self.config.logger, level)(text)

    def warn_once(self, text: str) -> None:
        """Log a warning, unless it has been logged before."""
        if text not in self._warned:
            self._warned.add(text)
            self.config.logger.warn(text)

    # The newest variables

    def collect(self, sources: Sequence[Source], results: Results) -> Variables:
        """Return the variables that the results of some sources define."""
        config = self.config
        return collect(
            sources,
            results,
            sanitize=config.sanitize,
            upcase=config.upcase,
            dropped=self.warn_once,
        )

    def set_results(self, results: Results) -> None:
        """Record Consul's results, which take effect with ``merge``."""
        is_first = self._results_origin is None
        self.results, self._results_origin = results, self._origin()
        self.from_consul = self.collect(self.config.sources, results)
        if is_first:
            self._warn_of_likely_mistakes()

    def reuse_results(self) -> bool:
        """Apply reloaded settings to the last results; return whether they suffice."""
        last = {
            each.query: self.last_result(each.query) for each in self.config.sources
        }
        known = {query: result for query, result in last.items() if result is not None}
        if len(known) == len(last):
            self.set_results(known)
        return len(known) == len(last)

    def _warn_of_likely_mistakes(self) -> None:
        """Warn about empty sources, and about names that a shell does not accept."""
        results = self.results.items()
        if empty := [q[0] for q, result in results if not (result or q in self.unread)]:
            # One of several prefixes often holds optional overrides.
            level = "warn" if len(empty) == len(self.results) else "info"
            self.log_at(level, f"no data at {', '.join(empty)}; check the spelling")
        names = (os.fsdecode(name) for name in self.from_consul)
        invalid = next((name for name in names if sanitized(name) != name), "")
        if invalid and not self.line.prints:
            # Other programs can read such names, so an unattended run stays quiet.
            self.log_at(
                "warn" if os.isatty(2) else "info",
                f"a shell cannot read a variable named {invalid!r}; -sanitize replaces "
                "invalid characters with underscores",
            )

    def last_result(self, query: SourceQuery) -> QueryResult | None:
        """Return a query's result, unless it came from another agent or datacenter."""
        is_same = self._results_origin == self._origin()
        return self.results.get(query) if is_same else None

    def fallbacks(self) -> Results:
        """Return what each source that names a datacenter has while that is lost."""
        config, cache = self.config, self.config.variable_cache
        remote = [source for source in config.sources if datacenter_of(source.query)]
        last = ((source.query, self.last_result(source.query)) for source in remote)
        known = {query: result for query, result in last if result is not None}
        if cache is None or all(source.query in known for source in remote):
            return known
        # A rollout would take an empty result for a deletion.
        may_be_empty = config.start_without_consul and not config.rollout
        if may_be_empty and not (self.results or self.cached()):
            return {source.query: KeyValues() for source in remote}
        return {**cache.read_results(remote), **known}

    def _origin(self) -> object:
        options = self.config.options
        agent = options.host, options.port, options.socket_path, options.prefix
        return agent, options.datacenter, options.namespace

    def merge(self, secrets: Results, *, is_running: bool = False) -> bool:
        """Combine Consul's variables with Vault's; return whether they can be used.

        A running child is not restarted without a required variable, or with an invalid
        one. If that variable is held, its change fails in the rollout.
        """
        variables = self.from_consul | self.collect(self.config.secrets, secrets)
        self.fault = self.problem_of(variables)
        if is_running and self.fault:
            self.config.logger.warn(f"{self.fault}; the child keeps its environment")
            if not (self.held and self.has_rollout):
                return False
            if self.missing(self.held.shown | variables):
                return False
        self.variables, self._from_vault = variables, secrets
        return True

    def problem_of(self, variables: Variables) -> str:
        """Return why the child must not start with ``variables``, or ``""``."""
        if missing := self.missing(variables):
            return f"required and missing: {', '.join(missing)}"
        return self.defect_of(variables)

    def defect_of(self, variables: Variables) -> str:
        """Return why no child can start with ``variables``, or ``""``."""
        if self.line.format:  # Each format has its own limits.
            return ""
        if defect := defect_of(filtered(variables, self.config.filter)):
            return defect
        if can_pass(self.config.program.argv, self.full_environment(variables)):
            return ""
        return (
            "the variables together exceed the system's limit (getconf ARG_MAX); "
            "shorten them, or add some to -exec-env-denylist"
        )

    def missing(self, variables: Variables) -> list[str]:
        """Return the required names that ``variables`` lacks."""
        return [name for name in self.config.required if encoded(name) not in variables]

    def choose_holding(self) -> None:
        """Start or stop holding variables back, as the settings require."""
        config, cache = self.config, self.config.variable_cache
        is_locked = config.restart_lock and config.restarts and not self.is_brief
        if not (self.has_rollout or is_locked):
            self.held = None
        elif self.held is None:
            from .held_variables import HeldVariables

            self.held = HeldVariables(config, cache.read_memory() if cache else b"")
            if cache is not None and (cached := self.cached()) is not None:
                self.held.use_cache(cached, cache.read_secrets())
                self.held.cached_results = cache.read_results(config.sources)

    def update_held(self) -> None:
        """Give the held variables the newest results."""
        if self.held is not None:
            results = {**self.results, **self._from_vault}
            self.held.update(self.config, self.from_consul, results)

    # The child's environment

    @property
    def allowed(self) -> Variables:
        """The newest variables, except those that a rollout holds back."""
        return self.variables if self.held is None else self.held.variables

    def environment(self) -> Variables:
        """Return the environment of a child that is about to start, and record it."""
        self.mark_applied()
        self._given = self._next()
        return self._given[1]

    def spawn(self, exited: Callable[[], None] | None = None) -> ChildProcess:
        """Start the child, as ``ChildProcess.spawn`` does; raises ToolError."""
        spawn = partial(ChildProcess.spawn, exited=exited)
        child = self.start(self.config.program, spawn)
        self.config.logger.debug(f"started the child, process {child.pid}")
        return child

    def start[T](self, program: Program, run: Callable[[Program, Variables], T]) -> T:
        """Call ``run`` with the environment, avoiding a shell that drops names."""
        environment = self.environment()
        dropped = dropped_names(program, environment)
        if dropped and (direct := without_shell(program, environment)):
            with suppress(ToolError):  # Only a shell runs a script without "#!".
                return run(*direct)
        own = [os.fsdecode(name) for name in dropped if name not in self.parent]
        if own and not (self.config.once or self._has_warned_of_shell):
            self._has_warned_of_shell = True
            more = f" and {len(own) - 1} more" if len(own) > 1 else ""
            self.config.logger.warn(
                f"the command's shell drops the variable {own[0]!r}{more}; give the "
                "command as a list of arguments, or rename them with -sanitize"
            )
        return run(program, environment)

    def mark_applied(self) -> None:
        """Record that the child has, or is about to get, the allowed variables."""
        self.applied = self.allowed

    @property
    def is_child_outdated(self) -> bool:
        """Whether the child could now start with another environment than it has."""
        allowed, applied = self.allowed, self.applied
        if allowed == applied or self.defect_of(allowed):
            return False
        return self.full_environment(allowed) != self.full_environment(applied)

    @property
    def lacks_only_secrets(self) -> bool:
        """Whether the child has the allowed variables, apart from those of Vault."""
        changed = {name for name, _ in self.allowed.items() ^ self.applied.items()}
        return changed <= self.collect(self.config.secrets, self._from_vault).keys()

    @property
    def is_start_unchanged(self) -> bool:
        """Whether the child would start with the same command and environment."""
        return self._next() == self._given

    def _has_given(self, request: Request) -> bool:
        """Return whether the last child or command has got a secret's newest value."""
        sources = [each for each in self.config.secrets if each.request == request]
        results = self.secrets and self.secrets.results()
        if not results or any(
            results[s.query] is not self._from_vault.get(s.query) for s in sources
        ):
            return False
        newest, given = self.full_environment(self.variables), self._given[1]
        return all(
            given.get(n) == newest.get(n) for n in self.collect(sources, results)
        )

    def _next(self) -> tuple[list[str], Variables]:
        return self.config.program.argv, self.full_environment(self.allowed)

    def full_environment(self, variables: Variables) -> Variables:
        """Return the variables together with the inherited ones, after the filter."""
        exported = self.config.vault.exported.items()
        vault = {encoded(name): encoded(value) for name, value in exported}
        base = {} if self.config.pristine else self.parent | vault
        return filtered(with_variables(base, variables), self.config.filter)

    # The cache

    def cached(self) -> Variables | None:
        """Return the variables in the cache file, if it can be used."""
        cache = self.config.variable_cache
        try:
            return cache.read() if cache else None
        except ValueError as error:
            self.warn_once(f"{cache.path if cache else ''}: not used: {error}")
            return None

    def write_cache(self) -> None:
        """Save the variables from Consul, or with a rollout those that have passed."""
        cache, held = self.config.variable_cache, self.held
        if cache is None or self.line.diff:
            return
        variables, results, memory = self.from_consul, self.results, b""
        secrets = self.secrets.cacheable() if self.secrets else {}
        if self.config.rollout:
            if held is None:
                return
            if content := held.cache_content():
                variables, secrets = content[0], {**secrets, **content[1]}
                results = held.accepted_results
            elif (cached := self.cached()) is not None:
                variables, secrets, results = cached, cache.read_secrets(), None
            else:
                return
            memory = held.dumped_memory()
        results = results or cache.read_results(self.config.sources)
        try:
            cache.write(variables, secrets, memory, results)
        except OSError as error:
            self.config.logger.warn(f"{cache.path}: {reason_of(error)}")
