"""The blocking-query machinery of ``view.py``: state machine, driver, multiplexer."""
