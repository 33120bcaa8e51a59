"""What a tool supplies to the rollout's ``Adapter``. A tool decides nothing itself."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from .messages import Recalled
from .shared.stamps import Candidate, Inputs, Memory

if TYPE_CHECKING:
    from ..vault.manager import SecretManager


class Progress(NamedTuple):
    """How far a tool has applied a candidate."""

    is_over: bool
    """Whether the output is written, and the children have been asked to use it."""
    has_effect: bool
    problem: str = ""
    """What has failed. It is published, so it quotes no data."""


class HeldData[T](Protocol):
    """The data that reaches a tool's output only through the rollout."""

    memory: Memory
    accepted: Candidate[T] | None

    def accept(self, candidate: Candidate[T], /) -> None:
        """Use a candidate, and keep it for rollbacks and restarts."""
        ...

    def fallback(self) -> Candidate[T] | None:
        """Return the cached data, if there is any."""
        ...

    def cached_inputs(self) -> Inputs | None:
        """Return the inputs that the host had accepted when it wrote its cache."""
        ...

    def recalled(self, found: Recalled, *, uses_cache: bool) -> Candidate[T]:
        """Return the cached or the newest data, but with the sources in ``found``."""
        ...

    def with_secrets(self, data: T, newest: T, /) -> T:
        """Return ``data``, but with the static secrets of ``newest``."""
        ...

    def dump(self) -> bytes | None:
        """Return the accepted data without Vault's secrets, if there is any."""
        ...

    def load(self, dumped: bytes) -> None:
        """Use a result of ``dump`` as the cache; raises ValueError."""
        ...


class Tool[T](Protocol):
    """The inputs and the output of envconsul or pyconsul-template."""

    while_waiting: str
    """What the log says about a tool that has nothing to start with."""

    @property
    def held(self) -> HeldData[T]:
        """The held data."""
        ...

    @property
    def secrets(self) -> SecretManager | None:
        """The Vault client, if the tool has one."""
        ...

    @property
    def outage(self) -> str:
        """Why a first read from Consul is failing, or ``""``."""
        ...

    @property
    def has_secrets(self) -> bool:
        """Whether the static secrets of the cached version have been read."""
        ...

    @property
    def has_live_data(self) -> bool:
        """Whether earlier output goes out of date, as service membership does."""
        ...

    @property
    def is_complete(self) -> bool:
        """Whether this process has produced all of its output at least once."""
        ...

    def newest(self) -> Candidate[T] | None:
        """Return the newest inputs, or ``None`` until all have been read."""
        ...

    def pending_lease(self) -> float | None:
        """Return the lease (0 without one) of data that waits for a refresh.

        It is infinite if a reload has only replaced credentials that are still valid.
        """
        ...

    def problem_of(self, candidate: Candidate[T]) -> str:
        """Return why the tool cannot use a candidate, or ``""``. It is published."""
        ...

    def begin(self) -> None:
        """Let the start or a reload proceed with the chosen data."""
        ...

    def wait_to_start(self, *, may_use_output: bool) -> bool:
        """Handle a start that must wait; return whether a child uses earlier output."""
        ...

    def apply(self, candidate: Candidate[T], *, on_trial: bool) -> None:
        """Begin to put a candidate and any pending refresh into effect.

        With ``on_trial``, errors do not end the tool until ``end_trial``.
        """
        ...

    def progress(self) -> Progress:
        """Return the state of the last ``apply``."""
        ...

    def end_trial(self) -> None:
        """Treat errors as usual again."""
        ...

    async def save(self) -> None:
        """Write the configured cache, if there is one."""
        ...

    async def read_secret(self, source: str, version: int = 0) -> Any:
        """Read a static secret from Vault again; raises ClientError or LookupError."""
        ...
