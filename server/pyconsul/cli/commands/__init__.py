"""The ``pyconsul`` commands, in modules that mirror the command tree."""
