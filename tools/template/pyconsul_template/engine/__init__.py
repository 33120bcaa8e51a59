"""Render scheduling: the sans-IO engine, the runner that drives it, and key
timeouts.
"""
