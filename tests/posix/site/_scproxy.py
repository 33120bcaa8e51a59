"""Python for macOS has this module, whose presence shows that forks are unsafe."""
