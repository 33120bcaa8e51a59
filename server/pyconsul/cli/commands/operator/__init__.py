"""The ``pyconsul operator`` commands."""
