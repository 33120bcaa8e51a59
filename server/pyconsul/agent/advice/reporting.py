"""Report the ACL permissions of requests that never reach a server's RPC handlers.

Those requests are hits in the agent's caches and requests to the agent's own API. A
report is sent with the token that it describes, so the agent needs no permission of its
own.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from pyconsul.advice.recorder import Recorder
from pyconsul.advice.store import UseStore
from pyconsul.advice.uses import Subject, encode_subject
from pyconsul.agent.advice.by_node import AnonymousCalls
from pyconsul.agent.metrics.calls import MeteredCaller
from pyconsul.calls.views.reads import ViewReads
from pyconsul.calls.watch import await_call
from pyconsul.config.model import AgentConfig
from pyconsul.lib.operations import Operation
from pyconsul.lib.timeslice import SlicedWork, await_sliced
from pyconsul.types.advice import UseReport
from pyconsul.types.errors import ACL_NOT_FOUND, ConsulError
from pyconsul.types.messages import Caller, Reply

log = logging.getLogger("acl")
INTERVAL_MIN_S: Final = 2.0
AGENTS_PER_S: Final = 10.0
"""The target number of agents that report per second, in the whole datacenter."""
LAST_REPORT_S: Final = 2.0
_PERMANENT: Final = (ACL_NOT_FOUND, "Invalid advice report", "Request too large")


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
        self._anonymous = AnonymousCalls(self._by_node, config)
        self._reports = Operation(
            "advice-report",
            "cannot report uses for advice; retrying",
            lifetime="idle",
            log=log,
        )

    def _new_recorder(self) -> Recorder:
        store = UseStore(self._config.acl_advice.max_names)
        return Recorder(
            store,
            lambda secret: store.subject(secret, Subject("")),
            key_list_policy=self._config.acl_key_lists,
        )

    def observe(self, calls: MeteredCaller, views: ViewReads | None) -> None:
        """Record the replies of ``views``, and record anonymous calls by node name."""
        calls.on_call = self._anonymous.on_call
        calls.muted_tokens = self._anonymous.muted_tokens
        if views is not None:
            views.on_reply = self._on_view_reply

    def _on_view_reply(
        self, method: str, args: Any, reply: Reply, is_hit: bool
    ) -> None:
        self.recorder.on_reply(method, args, reply, is_hit)
        self._anonymous.on_call(method, args)

    def record_pending(self) -> SlicedWork[None]:
        """Add the buffered uses to this agent's records."""
        self._anonymous.reset()
        yield from self.recorder.record_pending()
        yield from self._by_node.record_pending()

    async def run(self) -> None:
        """Periodically report the used ACL permissions to a server, until cancelled."""
        while True:
            interval_s = max(INTERVAL_MIN_S, self._members() / AGENTS_PER_S)
            await asyncio.sleep(interval_s * random.uniform(0.5, 1.0))
            await self.send()

    async def send_last(self) -> None:
        """Report the used ACL permissions at shutdown, with a short timeout."""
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
                        self._reports.failed(error)
                        return
                self._reports.succeeded()
