"""The records of overrides, and their descriptions for people."""
