"""The steps by which a node leaves a Serf pool gracefully.

The node broadcasts a leave intent, leaves memberlist, and then waits for these messages
to propagate.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from pyconsul.serf import codec
from pyconsul.serf.members import MemberTable
from pyconsul.serf.messages import LeaveIntent
from pyconsul.serf.outputs import LeaveDone

if TYPE_CHECKING:
    from pyconsul.serf.core import Serf


class GracefulLeave:
    """Runs the steps of a graceful leave in order, each with a timeout.

    The node must announce that it is leaving (the *leave intent*) before memberlist
    reports it as dead. Otherwise other nodes would treat the leave as a failure.
    """

    def __init__(self, serf: Serf, table: MemberTable) -> None:
        self.has_begun = False
        self.is_over = False
        self._serf = serf
        self._table = table
        self._intent_sent = False
        self._memberlist_left = False

    def begin(self) -> None:
        """Start the leave by broadcasting a leave intent."""
        self.has_begun = True
        self._table.is_staying = False
        serf = self._serf
        intent = LeaveIntent(ltime=self._table.clock.increment(), node=serf.name)
        self._table.leave_intent(intent, serf.now)
        if not serf.has_alive_peers():
            self._leave_memberlist()
            return
        serf.at(serf.now + serf.settings.broadcast_timeout_s, self._leave_memberlist)
        # Defer the next step, because memberlist calls this while filling a packet.
        serf.delegate.own_leave.add(
            codec.encode(intent), lambda: serf.at(serf.now, self._leave_memberlist)
        )

    def memberlist_left(self) -> None:
        """Continue a graceful leave after memberlist has announced this node's
        departure.

        Serf calls this method once that announcement was broadcast or has timed out. If
        other members are alive, the method starts a final delay, during which the
        announcement propagates through the pool.
        """
        if self._memberlist_left or not self._intent_sent:
            return
        self._memberlist_left = True
        serf = self._serf
        # Without live peers, there is no need to wait for propagation.
        spreads = serf.has_alive_peers()
        delay = serf.settings.leave_propagate_delay_s if spreads else 0.0
        serf.at(serf.now + delay, self._done)

    def _leave_memberlist(self) -> None:
        if self._intent_sent:
            return
        self._intent_sent = True
        serf = self._serf
        serf.at(serf.now + serf.settings.broadcast_timeout_s, self.memberlist_left)
        serf.memberlist.leave(serf.now)

    def _done(self) -> None:
        self.is_over = True
        self._serf.emit(LeaveDone())
