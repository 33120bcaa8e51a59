"""How a single-file program, such as ``consul``, identifies itself to installers."""

version_line: str | None = None
"""The first line of the version output. Only the single-file programs set it.

A program's name cannot decide this, because links named ``consul`` to the other
installations must keep their output.
"""
