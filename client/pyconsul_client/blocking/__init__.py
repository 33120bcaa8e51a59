"""Code that keeps a query's result up to date by repeating blocking queries.

``core.py`` is the sans-IO state machine that plans the requests, and ``driver.py``
sends them. Applications use them through the live queries (``View`` objects) of
``view.py``.
"""
