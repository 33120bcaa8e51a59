"""One module per table; ``all.py`` wires them together."""
