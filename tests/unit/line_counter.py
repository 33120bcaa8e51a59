"""Measure work in executed lines, which also reveal a loop that calls nothing."""

import gc
import sys


class LineCounter:
    """Counts the lines that this thread executes in a block."""

    count = 0

    def __enter__(self):
        self._earlier, self._collected = sys.gettrace(), gc.isenabled()
        gc.disable()  # A collection could run the finalizers of other tests.
        sys.settrace(self._note)
        return self

    def __exit__(self, *_):
        sys.settrace(self._earlier)
        if self._collected:
            gc.enable()

    def _note(self, frame, event, argument):
        self.count += 1
        return self._note
