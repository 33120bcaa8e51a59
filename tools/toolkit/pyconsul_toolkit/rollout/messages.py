"""What a host's protocol asks of its caller: actions of the tool, and requests."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from pyconsul_client.records import KVPair

from .shared.ledger import Shared
from .shared.stamps import Candidate, Inputs, Marks


class Start[T](Struct, frozen=True):
    """Action: a start or a reload proceeds with ``candidate``."""

    candidate: Candidate[T]
    warning: str = ""
    earlier: Candidate[T] | None = None
    """What the host rolls back to if ``candidate``, which had no trial, cannot run."""


class Apply[T](Struct, frozen=True):
    """Action: put ``candidate`` and any pending refresh into effect; call ``applied``.

    It replaces any ``Apply`` that is still in progress, and starts a waiting tool.
    """

    candidate: Candidate[T]
    on_trial: bool = False
    """Whether a failure leads to a rollback, and must therefore not end the tool."""


class Accept[T](Struct, frozen=True):
    """Action: keep ``candidate``, which has passed or has the accepted content."""

    candidate: Candidate[T]


class Remember(Struct, frozen=True):
    """Action: save the host's ``Memory``, which has changed."""


class Stop(Struct, frozen=True):
    """Action: end the tool with an error, because it has nothing that it may run."""

    reason: str


type Action[T] = Start[T] | Apply[T] | Accept[T] | Remember | Stop


class Fetch(Struct, frozen=True):
    """Request: read the shared keys, and then the hosts' sessions or whole records."""

    with_sessions: bool = False
    with_records: bool = False


class Watch(Struct, frozen=True):
    """Request: read the shared keys when they have changed; give up at ``deadline``."""


class Write(Struct, frozen=True):
    """Request: store ``shared`` if the keys still have its indexes."""

    shared: Shared


class Verify(Struct, frozen=True):
    """Request: report whether a consistent read finds the same sources."""

    inputs: Inputs
    members: dict[str, Inputs] = {}
    """The members of each group among ``inputs``."""


class Recall(Struct, frozen=True):
    """Request: read these states of sources from KV history and from Vault."""

    marks: Marks
    members: dict[str, Inputs] = {}
    """The members of each group among ``marks``."""
    uses_cache: bool = False
    """Whether the other sources are the cached ones, and not the newest."""


class Recalled(Struct, frozen=True):
    """What a ``Recall`` has found, by source."""

    keys: Mapping[str, list[KVPair]]
    secrets: Mapping[str, Any]
    """What the tool's ``read_secret`` has returned."""


Request = Fetch | Watch | Write | Verify | Recall
