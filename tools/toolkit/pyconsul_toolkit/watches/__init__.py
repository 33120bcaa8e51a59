"""Watches, which follow data with blocking queries and call a handler on changes.

The agent uses this package for its configured watches, as does ``pyconsul watch``.
It therefore uses nothing else of the toolkit.
"""
