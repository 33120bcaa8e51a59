"""The blocking queries behind ``view.py``: their state machine and its driver."""
