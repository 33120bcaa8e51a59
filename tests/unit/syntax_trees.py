"""A fast walk for the tests that scan all source files."""


def statements(node):
    """Yield the statements below a node, without visiting any expression."""
    for field in ("body", "handlers", "cases", "orelse", "finalbody"):
        for child in getattr(node, field, ()):
            yield child
            yield from statements(child)
