"""Measure work in function calls, which do not depend on the machine's speed."""

import sys


class CallCounter:
    """Counts this thread's calls of Python and built-in functions in a block."""

    count = 0

    def __enter__(self):
        self._earlier = sys.getprofile()
        sys.setprofile(self._note)
        return self

    def __exit__(self, *_):
        sys.setprofile(self._earlier)

    def _note(self, frame, event, argument):
        if event in ("call", "c_call"):
            self.count += 1
