"""The tables of the state store, one per module; ``all.py`` wires them together."""
