"""Decide which of a child's processes gets a signal, and when."""
