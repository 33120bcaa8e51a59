"""Report the ACL permissions of requests that never reach a server's RPC handlers.

Those requests are hits in the agent's caches and requests to the agent's own API. A
report is sent with the token that it describes, so the agent needs no permission of its
own.
"""

from __future__ import annotations

import asyncio
import logging
import random
from asyncio import Future
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from pyconsul.acl.resolver import ANONYMOUS_SECRETS
from pyconsul.advice.recorder import Recorder
from pyconsul.advice.store import UseStore
from pyconsul.advice.uses import Subject, encode_subject
from pyconsul.calls.watch import await_call
from pyconsul.config.model import AgentConfig
from pyconsul.lib.timeslice import await_sliced
from pyconsul.types.advice import UseReport
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Caller, Reply

log = logging.getLogger("acl")
INTERVAL_MIN_S: Final = 2.0
AGENTS_PER_S: Final = 10.0
"""The target number of agents that report per second, in the whole datacenter."""
LAST_REPORT_S: Final = 2.0
_PERMANENT: Final = ("ACL not found", "Invalid advice report", "Request too large")


class UseReporter:
    """Records the ACL permissions that requests use on this agent, for policy advice.

    The records are sent to a server periodically.
    """

    def __init__(
        self, config: AgentConfig, caller: Caller, members: Callable[[], int]
    ) -> None:
        self._config = config
        self._caller = caller
        self._members = members
        self.recorder = self._new_recorder()
        self._by_node = self._new_recorder()
        self._is_failing = False

    def _new_recorder(self) -> Recorder:
        store = UseStore(self._config.acl_advice.max_names)
        return Recorder(
            store,
            lambda secret: store.subject(secret, Subject("")),
            key_list_policy=self._config.acl_key_lists,
        )

    def observe(self, caller: Caller) -> Caller:
        """Wrap an RPC caller so that anonymous requests are recorded under this node's
        name.

        With ACLs disabled, all requests count as anonymous.
        """
        return _ObservedCaller(caller, self._by_node, self._config)

    async def run(self) -> None:
        """Periodically report the used ACL permissions to a server, until cancelled."""
        while True:
            interval_s = max(INTERVAL_MIN_S, self._members() / AGENTS_PER_S)
            await asyncio.sleep(interval_s * random.uniform(0.5, 1.0))
            await self.send()

    async def send_last(self) -> None:
        """Send a last report of used ACL permissions at shutdown, with a short
        timeout.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(LAST_REPORT_S):
                await self.send()

    async def send(self) -> None:
        """Send the ACL permissions that were used since the last report to a server.

        After a temporary failure, the unsent records are kept for the next call.
        """
        for recorder, node in (
            (self.recorder, ""),
            (self._by_node, self._config.node_name),
        ):
            await await_sliced(recorder.flush())
            for secret in list(recorder.store.subjects):
                subject = recorder.remove(secret)
                request = UseReport(
                    datacenter=self._config.datacenter,
                    token=secret,
                    node=node,
                    uses=encode_subject(subject),
                )
                try:
                    await await_call(self._caller, "ACL.AdviceReport", request)
                except ConsulError as error:
                    if not any(text in str(error) for text in _PERMANENT):
                        recorder.store.restore(subject, secret)
                        self._warn(error)
                        return
                self._is_failing = False

    def _warn(self, error: ConsulError) -> None:
        if not self._is_failing:
            log.warning('cannot report uses for advice; retrying: error="%s"', error)
        self._is_failing = True


class _ObservedCaller:
    def __init__(self, inner: Caller, recorder: Recorder, config: AgentConfig) -> None:
        self._inner = inner
        self._recorder = recorder
        self._acl_enabled = config.acl_enabled
        self._local = ("", config.datacenter)

    def call(self, method: str, args: Any) -> Reply | Future[Reply]:
        if (
            not self._acl_enabled or args.token in ANONYMOUS_SECRETS
        ) and args.datacenter in self._local:
            self._recorder.cell(method, args).record(1)
        return self._inner.call(method, args)
