"""Blocking queries behind ``view.py``: rules, driver, multiplexing."""
