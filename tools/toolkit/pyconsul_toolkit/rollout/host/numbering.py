"""Give stamps to the values of secrets without a version, as in Vault's KV version 1.

Hosts cannot compare such values without publishing a hash, so they count them instead.
The first host that sees the value change increases the number in the ledger. Every
other host then reads the secret again, and gives that number to what it gets.
"""

from __future__ import annotations

from ..shared.ledger import Ledger
from ..shared.stamps import Input, Inputs, Mark


class Numbering:
    """The numbers that one host has given to the newest values of its secrets."""

    def __init__(self, known: Inputs) -> None:
        """``known`` is part of the host's memory, and is updated in place."""
        self._known = known
        self.sources: set[str] = set()
        """The host's sources that need numbers."""

    def track(self, inputs: Inputs) -> None:
        """Label the host's newest inputs."""
        self.sources = {name for name, each in inputs.items() if each.is_counted}
        self.label(inputs)

    def label(self, inputs: Inputs) -> None:
        """Fill in the marks of the values that have a number."""
        for name, known in self._known.items():
            read = inputs.get(name) if name in self.sources else None
            if read is not None and read.digest == known.digest:
                inputs[name] = known

    def outdated(self, inputs: Inputs, ledger: Ledger) -> dict[str, int]:
        """Return the number that each value must get; the ledger can lack it."""
        numbers: dict[str, int] = {}
        for name in sorted(self.sources & inputs.keys()):
            known, shared = self._known.get(name), ledger.numbers.get(name, 0)
            own = known.mark.index if known and known.mark else 0
            is_same = known is not None and known.digest == inputs[name].digest
            if not (is_same and own == shared):
                # The host's number is the higher one after a restore.
                numbers[name] = max(shared, own if is_same else own + 1)
        return numbers

    def assign(self, inputs: Inputs, numbers: dict[str, int]) -> None:
        """Give numbers to the values in ``inputs``."""
        for name, number in numbers.items():
            numbered = Input(Mark(f"#{number}", number), inputs[name].digest)
            inputs[name] = self._known[name] = numbered
