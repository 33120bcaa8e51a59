"""Metrics for RPC calls: call counts, failures and durations."""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable, Container
from functools import partial
from typing import Any

from pyconsul.agent.metrics.registry import Metrics, Series
from pyconsul.lib.futures import when_done
from pyconsul.types.messages import Caller, Reply

TIMED = {
    "ACL.Apply": "acl.apply",
    "ACL.AuthMethodDelete": "acl.authmethod.delete",
    "ACL.AuthMethodSet": "acl.authmethod.upsert",
    "ACL.BindingRuleDelete": "acl.bindingrule.delete",
    "ACL.BindingRuleSet": "acl.bindingrule.upsert",
    "ACL.Login": "acl.login",
    "ACL.Logout": "acl.logout",
    "ACL.PolicyDelete": "acl.policy.delete",
    "ACL.PolicySet": "acl.policy.upsert",
    "ACL.RoleDelete": "acl.role.delete",
    "ACL.RoleSet": "acl.role.upsert",
    "ACL.TokenClone": "acl.token.clone",
    "ACL.TokenDelete": "acl.token.delete",
    "ACL.TokenSet": "acl.token.upsert",
    "Catalog.Deregister": "catalog.deregister",
    "Catalog.Register": "catalog.register",
    "ConfigEntry.Apply": "config_entry.apply",
    "ConfigEntry.Delete": "config_entry.delete",
    "Intention.Apply": "intention.apply",
    "Internal.EventFire": "event.fire",
    "KVS.Apply": "kvs.apply",
    "PreparedQuery.Apply": "prepared-query.apply",
    "PreparedQuery.Execute": "prepared-query.execute",
    "Session.Apply": "session.apply",
    "Session.Renew": "session.renew",
    "Txn.Apply": "txn.apply",
    "Txn.Read": "txn.read",
}
"""The RPC methods whose duration is sampled, with their metric names."""


class MeteredCaller:
    """Wraps an RPC ``Caller`` to record metrics for its calls.

    All calls are counted. Durations and failures are recorded for the methods listed in
    ``TIMED``. With ``all_failures``, the failures of all methods are counted. A server
    leaves that option off, to save the cost of tracking each read.
    """

    def __init__(
        self,
        inner: Caller,
        metrics: Metrics,
        name: str,
        clock: Callable[[], float],
        *,
        all_failures: bool = False,
    ) -> None:
        self.on_call: Callable[[str, Any], None] | None = None
        """Receives the method and the arguments of each call.

        A separate wrapper for this purpose would add 1 % to the cost of a KV read.
        """
        self.muted_tokens: Container[str] = ()
        """The ACL tokens whose calls are not passed to ``on_call``."""
        self._inner = inner
        self._clock = clock
        self._all_failures = all_failures
        self._all = metrics.counter(name)
        self._failed = metrics.counter(f"{name}.failed")
        self._timed = {
            method: metrics.samples(metric) for method, metric in TIMED.items()
        }

    def call(self, method: str, args: Any) -> Reply | Future[Reply]:
        """Forward an RPC call to the wrapped caller and record its metrics."""
        self._all.add()
        if self.on_call is not None and args.token not in self.muted_tokens:
            self.on_call(method, args)
        series = self._timed.get(method)
        if series is None and not self._all_failures:
            return self._inner.call(method, args)
        started = 0.0 if series is None else self._clock()
        try:
            reply = self._inner.call(method, args)
        except Exception:
            self._failed.add()
            raise
        if series is None:
            if not isinstance(reply, Reply):
                when_done(reply, self._count_failure)
        elif isinstance(reply, Reply):
            series.add((self._clock() - started) * 1000)
        else:
            when_done(reply, partial(self._on_done, series, started))
        return reply

    def _count_failure(self, done: Future[Reply]) -> None:
        # Clients routinely cancel blocking queries, which is not a failure.
        if not done.cancelled() and done.exception() is not None:
            self._failed.add()

    def _on_done(self, series: Series, started: float, done: Future[Reply]) -> None:
        """Record the metrics of an RPC call after its future ``done`` has completed.

        A failed or cancelled call is counted as a failure. For a successful call, the
        milliseconds since the start time ``started`` are added to the metric
        ``series``.
        """
        if done.cancelled() or done.exception() is not None:
            self._failed.add()
        else:
            series.add((self._clock() - started) * 1000)
