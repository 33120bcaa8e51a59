"""Track whether an instance that is not the leader could take over.

The lock retries its requests silently, so their outcomes are observed here.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pyconsul_client.advice import advice_for
from pyconsul_client.api.kv import KVApi
from pyconsul_client.errors import ClientError
from pyconsul_client.http.responses import Response, error_of
from pyconsul_client.lock_keys import Attempt, Mutex
from pyconsul_client.options import Options
from pyconsul_client.transport import REQUEST_TIMEOUT
from pyconsul_support.runtime.logger import ToolLogger

from .agent_client import RenewingTransport
from .base_job import BaseJob
from .model import LOCK_FLAG


class Candidacy:
    """Reports the state of the election at ``key`` in the jobs' counters."""

    def __init__(self, key: str, jobs: Sequence[BaseJob], journal: ToolLogger) -> None:
        self.key = key
        self._counters = [job.counters for job in jobs]
        self._journal = journal

    def joined(self) -> None:
        """Record that this instance has a session and can write the lock key."""
        for counters in self._counters:
            counters.failure, counters.behind_since = "", 0.0

    def failed(self, error: ClientError) -> None:
        """Record that a request of the election failed."""
        if any(counters.leading for counters in self._counters):
            return  # The jobs report their own errors.
        text = f"cannot take part in the leader election: {error}"
        if advice := advice_for(error, f'session:write and key:write on "{self.key}"'):
            text += f"; {advice}"
        if any(counters.failure != text for counters in self._counters):
            self._journal.error(f"{self.key}: {text}")
        for counters in self._counters:
            counters.failed(text, is_temporary=False)


class CandidateTransport(RenewingTransport):
    """Reports the failed requests of the election."""

    def __init__(self, options: Options, candidacy: Candidacy) -> None:
        super().__init__(options)
        self._candidacy = candidacy

    async def request(
        self,
        method: str,
        target: str,
        *,
        body: bytes = b"",
        headers: Mapping[str, str] | None = None,
        within: float = REQUEST_TIMEOUT,
    ) -> Response:
        """Send a request and return its response."""
        try:
            response = await super().request(
                method, target, body=body, headers=headers, within=within
            )
        except ClientError as error:
            self._candidacy.failed(error)
            raise
        if response.status not in (200, 404):
            self._candidacy.failed(error_of(response))
        return response


class CandidateMutex(Mutex):
    """Reports each successful attempt, whether or not it wins the election."""

    def __init__(self, kv: KVApi, value: bytes, candidacy: Candidacy) -> None:
        super().__init__(kv, candidacy.key, value)
        self._candidacy = candidacy

    async def attempt(self, session: str, index: int, wait: float) -> Attempt:
        """Try to lock the key for ``session``, and return the outcome."""
        outcome = await super().attempt(session, index, wait)
        if outcome.index and not outcome.held:
            # Waiting needs only read access. If this write wins, a read shows it.
            await self._kv.put(self._key, self._value, flags=LOCK_FLAG, acquire=session)
        self._candidacy.joined()
        return outcome
