"""What the operations have asked for, and which side effects the manual allows."""

from dataclasses import dataclass, field


@dataclass
class Period:
    """What has happened since the deployment last settled."""

    steps: int = 0
    disturbed: set = field(default_factory=set)
    """The processes that were interrupted, and "election", "quorum" or "link"."""
    reconfigured: set = field(default_factory=set)
    """The tools that have a reason to restart their applications."""
    deleted: set = field(default_factory=set)
    events: list = field(default_factory=list)
    commands: dict = field(default_factory=dict)
    """The ``pyconsul exec`` processes, by the ID of their job."""
    failed_requests: list = field(default_factory=list)
    journal_start: int = 0
    applications: dict = field(default_factory=dict)
    """The journal entry of each application that was running at the beginning."""
    copies: dict = field(default_factory=dict)
    """The ``CreateIndex`` of each key that the replica had at the beginning."""
    replication_errors: dict = field(default_factory=dict)
    """Each replicator's error count, which a lasting failure must keep raising."""


@dataclass
class Model:
    keys: dict = field(default_factory=dict)
    instances: dict = field(default_factory=dict)
    """The port of each external instance, by a name such as ``api-1``."""
    versions: set = field(default_factory=set)
    """The versions that ``web`` may run. A bad change can overtake a good one."""
    protected: dict = field(default_factory=dict)
    """The keys that the source has lost by accident, and that the replica must keep."""

    def below(self, prefix):
        return {
            key.removeprefix(prefix): value
            for key, value in self.keys.items()
            if key.startswith(prefix)
        }

    @property
    def replicated(self):
        prefixes = ("app/", "deploy/")
        return {
            key: value for key, value in self.keys.items() if key.startswith(prefixes)
        }

    @property
    def version(self):
        return self.keys.get("config/web/VERSION", "")

    @property
    def is_halted(self):
        return self.version not in self.versions
