"""Supply envconsul's variables and child to the rollout's adapter."""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from typing import TYPE_CHECKING

from pyconsul_toolkit.agent_link import AgentLink
from pyconsul_toolkit.rollout.adapter import Adapter, Plan
from pyconsul_toolkit.rollout.restart_cache import default_path
from pyconsul_toolkit.rollout.tool import Progress
from pyconsul_toolkit.vault.revocation import Urgency
from pyconsul_toolkit.workload_settings import RolloutBlock

if TYPE_CHECKING:
    from pyconsul_toolkit.rollout.shared.stamps import Candidate
    from pyconsul_toolkit.supervisor import Supervisor
    from pyconsul_toolkit.vault.manager import SecretManager
    from pyconsul_toolkit.vault.records import Secret

    from .config import Config
    from .held_variables import Held, HeldVariables
    from .state import State


class Coordinator:
    """Implements the adapter's ``Tool``. Without held variables, it only registers."""

    while_waiting = "the child starts when the rollout continues"
    has_live_data = False  # There is no earlier output.
    has_secrets = True  # They are read before any variables are offered.

    def __init__(
        self,
        state: State,
        child: Supervisor,
        proceed: Callable[[], None],
    ) -> None:
        """``proceed`` continues the start or a reload with the chosen variables."""
        self._state, self._child, self._proceed = state, child, proceed
        self._held = state.held
        self._has_effect = False
        self.is_waiting = False
        """Whether the rollout has found nothing with which the child can start."""
        config = state.config
        link = AgentLink(config.options, state.log_at)
        self.adapter = Adapter(_plan(state), self, link)
        self.adapter.quiet = config.wait
        self.adapter.children.supervise([child])

    @property
    def held(self) -> HeldVariables:
        """The held variables."""
        assert self._held is not None
        return self._held

    @property
    def secrets(self) -> SecretManager | None:
        """The Vault client, if there is one."""
        return self._state.secrets and self._state.secrets.manager

    @property
    def outage(self) -> str:
        """Why the variables are the cached ones, or ``""``."""
        is_offline = self.held.has_inputs and self._state.is_offline
        return "cannot read the variables" if is_offline else ""

    @property
    def is_complete(self) -> bool:
        """Whether the child has started."""
        return self._child.is_started

    def newest(self) -> Candidate[Held] | None:
        """Return the newest variables, once Consul and Vault have supplied them."""
        is_missing = self._state.config.rollout and self._state.is_offline
        return self.held.newest if self.held.has_inputs and not is_missing else None

    def pending_lease(self) -> float | None:
        """Return the shortest lease, if the child lacks variables that it may have."""
        state, secrets = self._state, self.secrets
        if not (self._child.is_started and state.is_child_outdated):
            return None
        is_requested = secrets and secrets.urgency is Urgency.REQUESTED
        can_wait = is_requested and state.config.rollout and state.lacks_only_secrets
        return math.inf if can_wait else self.held.lease_s

    def problem_of(self, candidate: Candidate[Held]) -> str:
        """Return an error if a variable of the candidate is missing or invalid."""
        return self._state.problem_of(candidate.data.variables | self.held.live)

    def begin(self) -> None:
        """Let the child start, or the reload proceed."""
        self._proceed()

    def wait_to_start(self, *, may_use_output: bool) -> bool:
        """Record that the start waits; envconsul has no earlier output."""
        self.is_waiting = True
        return False

    def apply(self, candidate: Candidate[Held], *, on_trial: bool) -> None:
        """Restart or signal the child, unless it has these variables."""
        state, child = self._state, self._child
        self.held.shown = candidate.data.variables
        is_outdated = child.is_started and state.is_child_outdated
        self._has_effect = is_outdated or not child.is_settled
        if is_outdated:
            state.mark_applied()
            state.config.logger.info("the environment changed")
            child.changed()

    def progress(self) -> Progress:
        """Return the state of the last ``apply``, which only involves the child."""
        return Progress(is_over=True, has_effect=self._has_effect)

    def end_trial(self) -> None:
        """Do nothing, because only the child can fail."""

    async def save(self) -> None:
        """Write the ``cache`` file, if there is one."""
        self._state.write_cache()

    async def read_secret(self, source: str, version: int = 0) -> Secret | None:
        """Read a static secret from Vault again; raises VaultError or LookupError."""
        if (secrets := self.secrets) is None:
            raise LookupError(source)
        return await secrets.reread(self.held.requests[source].at_version(version))


def _plan(state: State) -> Plan:
    config, block, state_file = state.config, None, None
    if state.held is not None:
        block = config.rollout or _restart_lock(config)
    if block is not None and config.rollout and config.variable_cache is None:
        sources = [source.query for source in config.sources]
        naming = config.sanitize, config.upcase
        state_file = default_path(os.environ, (block.lock, block.host, sources, naming))
    register = config.register if state.has_child else None
    return Plan(block, register, config.rules.splay, state.is_brief, state_file)


def _restart_lock(config: Config) -> RolloutBlock:
    """Return the rollout that ``-restart-lock`` stands for, which has no deadlines."""
    block = RolloutBlock()
    return block.with_changes(
        lock=config.restart_lock,
        limit=str(config.restart_limit),
        max_delay=math.inf,
        healthy=block.healthy.with_changes(
            stable=config.restart_hold, timeout=math.inf
        ),
    )
