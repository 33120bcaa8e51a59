"""One round: apply a fault, write, repair the fault, and write again.

Each phase writes only once, because a second write would hide a lost notification.
"""

import contextlib
import math
import time
from pathlib import Path

from .cluster import Cluster, until
from .faults import DISABLING, Fault
from .readers import api_readers, tool_readers

HOLD_S = {"vanish-client": 60, "vanish-dc2": 60, "kill-client": 60, "drop-client": 14}
"""The minimum duration of the faults in which backoffs grow."""


class Rounds:
    def __init__(self, program, *, has_tools, limit_s, hold_s):
        self.cluster = Cluster(program)
        self.limit_s, self.hold_s = limit_s, hold_s
        self.readers = list(api_readers(self.cluster))
        if has_tools:
            self.readers += tool_readers(self.cluster, Path(program).parent)
        for reader in self.readers:
            reader.start()
        until(lambda: all(reader.value for reader in self.readers))

    def run(self, name, rng):
        """Return each reader's lag in both phases, and the readers that went back."""
        cluster, (kind, role) = self.cluster, name.split("-")
        fault = self._prepare(role, rng)
        writer, began = rng.choice(fault.peers), time.monotonic()
        self._log(f"{name} begins on {fault.victim.name}")
        getattr(fault, kind)()
        is_restore = kind == "restore"
        if not is_restore:
            cluster.write(writer)
        cluster.revoke_token(writer)
        readers = self.readers
        if kind in DISABLING:
            readers = [r for r in readers if r.agent is not fault.victim]
        if is_restore or role == "client":
            readers = [r for r in readers if r.group != "sync"]
        during = self._lags(readers, cluster.version - is_restore)
        hold_s = max(self.hold_s, HOLD_S.get(name, 0))
        time.sleep(max(0, began + hold_s * rng.uniform(1, 1.2) - time.monotonic()))
        fault.repair()
        self._log(f"{name} is repaired")
        cluster.write(writer)
        # A registration on a connection that survives waits for TCP's retransmission.
        readers = [r for r in self.readers if kind != "drop" or r.group != "sync"]
        after = self._lags(readers, cluster.version)
        went_back = [r.name for r in self.readers if r.went_back and not is_restore]
        return {"during": during, "after": after, "went_back": went_back}

    def _prepare(self, role, rng):
        """Wait for a healthy cluster and current readers, and choose the victim."""
        cluster, health = self.cluster, "operator/autopilot/health"
        until(lambda: cluster.leader().api("GET", health)["FailureTolerance"])
        until(cluster.issue_token)
        snapshot = cluster.leader().request("GET", "snapshot", timeout=60)[2]
        before = {server: cluster.bytes_to_client(server) for server in cluster.servers}
        cluster.write(cluster.leader())
        self._lags(self.readers, cluster.version, is_revoked=False)
        used = max(before, key=lambda s: cluster.bytes_to_client(s) - before[s])
        if role == "follower" and used is cluster.leader():
            cluster.transfer_leadership()
        time.sleep(rng.uniform(1, 4))
        for reader in self.readers:
            reader.went_back, reader.error = False, ""
        victims = {"follower": used, "client": cluster.client, "dc2": cluster.dc2}
        return Fault(cluster, victims.get(role) or cluster.leader(), snapshot, rng)

    def _lags(self, readers, version, *, is_revoked=True):
        def lag(reader):
            if not reader.is_current(version, is_revoked):
                return math.inf
            return max(0, reader.changed_at - acknowledged_at)

        acknowledged_at = time.monotonic()
        self._log(f"version {version} is acknowledged")
        with contextlib.suppress(AssertionError):  # A late reader is a result.
            until(lambda: max(map(lag, readers)) < math.inf, self.limit_s)
        for reader in readers:
            if lag(reader) > 2:
                self._log(f"  {lag(reader):.1f} s {reader.name} {reader.error}")
        return [(lag(reader), reader.group, reader.name) for reader in readers]

    def _log(self, text):
        with Path("readers.log").open("a") as log:
            print(time.strftime("%T"), text, file=log)
