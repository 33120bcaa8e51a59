"""The state machine and the I/O loop that keep a query's result up to date.

They use blocking queries, and implement the live queries (``View`` objects) of
``view.py``.
"""
