"""The faults. A name such as ``kill-leader`` consists of a method and its victim."""

import contextlib
import signal
import time

from .cluster import ERRORS, drop_only, packets, run

# The slowest faults come first, so that concurrent clusters finish together.
NAMES = (
    "split-follower", "split-leader", "cut-follower", "vanish-client", "vanish-dc2",
    "kill-client", "restore-leader", "vanish-follower", "vanish-leader",
    "stop-follower", "stop-leader", "forget-leader", "reelect-leader", "kill-leader",
    "deaf-leader", "restart-leader", "restart-follower", "blink-leader",
    "drop-client", "transfer-leader",
)  # fmt: skip
DISABLING = ("kill", "stop", "vanish", "drop", "deaf", "split")
"""The faults whose victim cannot be current before the repair."""


class Fault:
    def __init__(self, cluster, victim, snapshot, rng):
        self.cluster, self.victim = cluster, victim
        self.snapshot, self.rng = snapshot, rng
        self.peers = [agent for agent in cluster.servers if agent is not victim]
        self.others = [agent for agent in cluster.agents if agent is not victim]

    def repair(self):
        drop_only([])
        if self.victim.process.poll() is None:
            self.victim.process.send_signal(signal.SIGCONT)
        else:
            self.victim.restart()

    def transfer(self):
        self.cluster.transfer_leadership()

    def kill(self):
        self.victim.stop(signal.SIGKILL)

    def restart(self):
        self.victim.stop(signal.SIGTERM)
        self.victim.restart()

    def stop(self):
        self.victim.process.send_signal(signal.SIGSTOP)

    def restore(self):
        self.victim.api("PUT", "snapshot", self.snapshot, timeout=60)

    def vanish(self):
        self._separate(self.others)

    def drop(self):
        """The victim vanishes, but returns before its connections time out."""
        self.vanish()

    def split(self):
        """Only the other servers lose the victim."""
        self._separate(self.peers)

    def blink(self):
        """The servers are split until the leader's lease has expired."""
        self.split()
        time.sleep(self.rng.uniform(3, 5))
        drop_only([])

    def cut(self):
        """Only the client and dc2 lose the victim, so gossip still finds it alive."""
        self._separate([self.cluster.client, self.cluster.dc2])

    def deaf(self):
        """The victim sends, but receives nothing."""
        drop_only(packets(self.others, [self.victim]))

    def forget(self):
        """A firewall loses its state: open connections go silent, and new ones work."""
        matches = []
        for line in run("ss", "-Htn", "dport", "8300").splitlines():
            ip, port = line.split()[3].split(":")
            matches += [f"ip {end}addr {ip} tcp {end}port {port}" for end in "sd"]
        drop_only(matches)

    def reelect(self):
        """The leader steps down twice, and usually wins with its longer log."""
        for _ in range(2):
            drop_only(packets(self.cluster.servers, self.peers))
            with contextlib.suppress(*ERRORS):
                self.victim.api("PUT", "kv/probe", str(time.time()), timeout=1)
            time.sleep(self.rng.uniform(4, 6))
            drop_only(packets(self.peers, self.peers))
            self.victim.put("kv/probe", str(time.time()))
            time.sleep(2)
        drop_only([])

    def _separate(self, agents):
        drop_only(packets(agents, [self.victim]) + packets([self.victim], agents))
