"""Decide which symbolic links a privileged process follows."""
